//! Conversions between wire types and m2t-common, one module per part of the protocol.
//!
//! A table names each field once for both directions. [`Field`] converts its value.

mod field;
mod machine_protocol;
mod placement;
mod report;
mod survey;
mod table;
#[cfg(test)]
mod tests;

use field::Field;
use table::{enumeration, message, name, one_of, value, wrapper};

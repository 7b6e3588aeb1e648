//! Reads PyTorch's `.pth` files without executing code, and writes files for `torch.load(weights_only=True)`.
//!
//! Such a file has the tensors' bytes and a pickle, a small program that builds objects. Python's own
//! `pickle` can call any function. The `unpickler` here calls none. It builds what a state dict needs:
//! numbers, texts, lists, dicts, and tensors on storages. Of any other object it only keeps the name. Sizes
//! and offsets are checked first, so a hostile file takes at most 64 MiB of memory plus a small multiple of
//! its length.
//!
//! Two formats are read: the zip that PyTorch writes since 1.6, and the older stream, which the published
//! implementation uses (`container`). Only the zip is written.
//!
//! The unpickler is m2t's own because files come from strangers: it must keep the limit on memory above, and resolve
//! the persistent ids by which a pickle refers to the tensors' bytes.

mod container;
mod graph;
mod problem;
mod strided_tensor;
mod unpickler;
mod write;

use std::ops::Range;

use graph::Graph;

pub(crate) use container::open_zip;
pub use graph::{Node, ObjectId};
pub use problem::PthProblem;
pub(crate) use write::storage_class;
pub use write::write;

/// A `.pth` file in memory, parsed and checked.
#[derive(Debug)]
pub struct Archive {
    bytes: Vec<u8>,
    graph: Graph,
    /// Range of the record `m2t.json`.
    about: Option<Range<usize>>,
}

impl Archive {
    pub fn parse(bytes: Vec<u8>) -> Result<Self, PthProblem> {
        container::parse(bytes)
    }

    /// Whether a file with these first bytes is worth reading.
    pub fn begins_like_one(bytes: &[u8]) -> bool {
        bytes.starts_with(container::ZIP) || bytes.starts_with(container::STREAM)
    }

    /// Returns the metadata of a file exported by m2t: its record `m2t.json`.
    pub fn about(&self) -> Option<&[u8]> {
        self.about.clone().map(|range| &self.bytes[range])
    }

    /// Returns the object that was passed to `torch.save`.
    pub fn root(&self) -> Node<'_> {
        self.node(self.graph.root)
    }

    /// Returns an object of this archive.
    pub fn node(&self, id: ObjectId) -> Node<'_> {
        self.graph.node(&self.bytes, id)
    }
}

// Opcodes of pickles, as in Python's `pickletools`: those with which protocols 2 to 5 write data. A pickle
// works on a stack of objects. A mark on the stack precedes the elements of the next container.

/// The protocol follows in one byte.
const PROTO: u8 = 0x80;
/// The protocol that is written, which is PyTorch's default.
const PROTOCOL: u8 = 2;
/// Ends the pickle. The top of the stack is the result.
const STOP: u8 = b'.';

const MARK: u8 = b'(';
const NONE: u8 = b'N';
const NEW_TRUE: u8 = 0x88;
const NEW_FALSE: u8 = 0x89;
/// Signed integer in four bytes.
const BIN_INT: u8 = b'J';
/// Unsigned integer in one byte.
const BIN_INT_1: u8 = b'K';
/// Unsigned integer in two bytes.
const BIN_INT_2: u8 = b'M';
/// Signed integer, after its length in one byte.
const LONG_1: u8 = 0x8a;
/// Float in eight bytes, big-endian.
const BIN_FLOAT: u8 = b'G';
/// UTF-8, after its length in four bytes.
const BIN_UNICODE: u8 = b'X';
/// Text of Python 2, after its length in one byte, for `BIN_STRING` in four.
const SHORT_BIN_STRING: u8 = b'U';
const BIN_STRING: u8 = b'T';
/// Text and bytes of later protocols, after their length in one, four or eight bytes.
const SHORT_BIN_UNICODE: u8 = 0x8c;
const BIN_UNICODE_8: u8 = 0x8d;
const SHORT_BIN_BYTES: u8 = b'C';
const BIN_BYTES: u8 = b'B';
const BIN_BYTES_8: u8 = 0x8e;
const BYTE_ARRAY_8: u8 = 0x96;

const EMPTY_TUPLE: u8 = b')';
/// Tuples of the top one, two or three objects.
const TUPLE_1: u8 = 0x85;
const TUPLE_2: u8 = 0x86;
const TUPLE_3: u8 = 0x87;
/// Tuple of all objects since the mark.
const TUPLE: u8 = b't';
const EMPTY_LIST: u8 = b']';
/// Appends the top object to the list below it.
const APPEND: u8 = b'a';
/// Appends all objects since the mark to the list below it.
const APPENDS: u8 = b'e';
/// Sets are read as lists, frozen sets as tuples.
const EMPTY_SET: u8 = 0x8f;
const ADD_ITEMS: u8 = 0x90;
const FROZEN_SET: u8 = 0x91;
const EMPTY_DICT: u8 = b'}';
/// Sets a key and a value in the dict below them.
const SET_ITEM: u8 = b's';
/// Sets all keys and values since the mark in the dict below it.
const SET_ITEMS: u8 = b'u';

/// Pushes an object of a Python module. Module and name follow, each on a line.
const GLOBAL: u8 = b'c';
/// Pushes an object whose module and name are on the stack.
const STACK_GLOBAL: u8 = 0x93;
/// Calls the function below a tuple of arguments.
const REDUCE: u8 = b'R';
/// Creates an object of the class below a tuple of arguments.
const NEW_OBJECT: u8 = 0x81;
/// The same, with a dict of keyword arguments on top.
const NEW_OBJECT_EX: u8 = 0x92;
/// Sets the attributes of the object below them.
const BUILD: u8 = b'b';
/// Replaces an id by the object that it names outside of the pickle; in PyTorch, a storage.
const BIN_PERSISTENT_ID: u8 = b'Q';

/// Precedes a part of the pickle, whose length follows in eight bytes.
const FRAME: u8 = 0x95;
/// Removes the top object.
const POP: u8 = b'0';

/// Stores the top object in the memo, at the next free index.
const MEMOIZE: u8 = 0x94;
/// Stores the top object in the memo. The index follows in one byte, after `LONG_BIN_PUT` in four.
const BIN_PUT: u8 = b'q';
const LONG_BIN_PUT: u8 = b'r';
/// Pushes an object of the memo. The index follows in one byte, after `LONG_BIN_GET` in four.
const BIN_GET: u8 = b'h';
const LONG_BIN_GET: u8 = b'j';

#[cfg(test)]
mod tests;

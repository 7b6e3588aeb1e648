//! What a new user does in the first hour, and what the programs must answer.

mod data;
mod machines;
mod published;
mod signals;
mod words;

//! The tests of this package as one program, since each program links all dependencies.

mod answers;
mod decoders;

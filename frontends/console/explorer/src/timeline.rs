//! The timeline. A page takes three steps: a scan finds the records that the viewer may see, their
//! objects are replayed for the outcomes, and the decoder makes events of both.

mod commits;
mod feeds;
mod pages;
mod replay;
mod scan;

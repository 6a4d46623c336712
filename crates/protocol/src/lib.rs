//! The plain data that a node shares with its clients and with other nodes, and its encoding.
//!
//! | Modules | Content |
//! |---|---|
//! | [`request`], [`scan`], [`watch`], [`transaction`], [`restore`] | requests and replies |
//! | [`get_batch`], [`put_batch`] | the gets and the puts that connections share |
//! | [`call`] | calls for executors, and questions for all nodes |
//! | [`age`], [`home`] | the order of reservations; where the calls on busy keys meet |
//! | [`terms`] | what a sender asks for, apart from the operation |
//! | [`recipient`] | whether the client of a request is still there |
//! | [`admin`], [`access`], [`user`] | requests of operators; secrets; users |
//! | [`message`], [`report`], [`copies`] | messages between nodes |
//! | [`keyspace`], [`ownership`], [`migration`] | slots, and how their keys move |
//! | [`counts`], [`deadlines`] | numbers of keys |
//! | [`status`], [`health`], [`stats`] | the status document and the metrics |

pub mod access;
pub mod admin;
pub mod age;
pub mod call;
pub mod copies;
pub mod counts;
pub mod databases;
pub mod deadlines;
mod failure;
pub mod get_batch;
pub mod health;
pub mod heartbeat;
pub mod home;
pub mod keyspace;
pub mod message;
pub mod migration;
pub mod ownership;
pub mod probes;
mod profile;
pub mod put_batch;
pub mod recipient;
pub mod report;
pub mod request;
pub mod restore;
pub mod scan;
pub mod search;
pub mod sentinel;
pub mod session;
pub mod stats;
pub mod status;
pub mod step_size;
pub mod terms;
pub mod transaction;
pub mod user;
pub mod verdict;
pub mod watch;

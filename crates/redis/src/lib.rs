//! The blocked clients and the subscribers of a node.

mod blocked;
mod subscribers;

pub use blocked::{Blocked, Interruption, Waiter};
pub use subscribers::{
    Census, Closed, Delivery, Subscriber, Subscribers, Unread, UnreadProbe, gets_notifications,
};

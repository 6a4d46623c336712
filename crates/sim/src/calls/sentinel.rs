//! The Sentinel of a process, if [`Calls::with_sentinels`] asks for one. Its addresses have the
//! name of the machine.

use super::Calls;
use super::port::Port;
use crate::machine::network::HostNumber;
use crate::world::World;
use flotilla_protocol::call::{Question, Topic};
use flotilla_redis::sentinel::{Sentinel, SentinelOptions};
use flotilla_types::NodeId;
use std::rc::Rc;

impl Calls {
    pub fn with_sentinels() -> Calls {
        Calls { has_sentinels: true, ..Calls::default() }
    }
}

pub(super) fn start(port: &Rc<Port>, host: HostNumber, node: NodeId) -> Rc<Sentinel> {
    let sentinel = Rc::new(Sentinel::new(SentinelOptions {
        node,
        master_name: "mymaster".to_owned(),
        lists_replicas: true,
        sentinel_address: format!("n{}:26379", host + 1),
        redis_address: format!("n{}:6379", host + 1),
    }));
    let monitored = Rc::clone(&sentinel);
    let node = Rc::clone(port);
    port.spawn(async move {
        monitored.monitor(&*node, &|matches| node.calls.close_applications(host, matches)).await
    });
    sentinel
}

impl World {
    pub fn sentinel(&mut self, host: HostNumber) -> Option<Rc<Sentinel>> {
        self.services(host)?.sentinel.clone()
    }

    pub(crate) fn pass_to_sentinel(&mut self, host: HostNumber, question: &Question) {
        if question.topic == Topic::Sentinels
            && let Some(sentinel) = self.sentinel(host)
        {
            let now = self.hosts[host].clock.now(self.now).instant;
            sentinel.handle_announcement(question.body.clone(), now);
            self.wake_services(host);
        }
    }
}

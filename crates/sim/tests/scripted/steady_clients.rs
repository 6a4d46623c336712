//! Clients that read and write keys of all shards, with a pause between their requests.

use super::driver::{increment_all, run_for, send};
use super::seconds;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::clients::history::Moment;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::{ReplySlot, World};
use flotilla_types::{Key, Mutation};
use std::time::Duration;

const STEP: Duration = Duration::from_millis(5);
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Served {
    pub(super) count: u64,
    pub(super) errors: Vec<Reply>,
    pub(super) longest: Duration,
}

pub(super) struct SteadyClients {
    clients: Vec<Client>,
    sent: u64,
}

struct Client {
    host: HostNumber,
    /// When its request was sent, or its last reply arrived.
    since: Moment,
    reply: Option<ReplySlot>,
}

impl SteadyClients {
    pub(super) fn on(hosts: impl IntoIterator<Item = HostNumber>) -> SteadyClients {
        let clients = hosts.into_iter().map(|host| Client { host, since: Moment(0), reply: None });
        SteadyClients { clients: clients.collect(), sent: 0 }
    }

    pub(super) fn besides(world: &World, host: HostNumber) -> SteadyClients {
        SteadyClients::on((0..world.hosts.len()).filter(|other| *other != host))
    }

    pub(super) fn run_for(&mut self, world: &mut World, time: Duration) -> Served {
        let end = world.now + time;
        let mut served = Served::default();
        while world.now < end {
            for client in &mut self.clients {
                if let Some(slot) = &client.reply {
                    served.longest = served.longest.max(world.now.since(client.since));
                    match slot.take() {
                        Some(error @ Reply::Failed(_)) => served.errors.push(error),
                        Some(_) => served.count += 1,
                        None => continue,
                    }
                    client.reply = None;
                    client.since = world.now;
                } else if world.now >= client.since + PAUSE {
                    self.sent += 1;
                    client.reply = Some(send(world, client.host, request(self.sent), seconds(10)));
                    client.since = world.now;
                }
            }
            run_for(world, STEP);
        }
        served
    }

    /// The same, if no request fails.
    #[track_caller]
    pub(super) fn succeed_for(&mut self, world: &mut World, time: Duration) -> Served {
        let served = self.run_for(world, time);
        assert!(served.errors.is_empty() && served.count > 0, "at {}: {served:?}", world.now);
        served
    }
}

fn request(number: u64) -> Request {
    let key = |name: &str| Key::new(format!("{name}{}", number % 101)).expect("a key");
    match number % 7 {
        0..3 => Request::Get { key: key("value") },
        3..6 => Request::Write(Mutation::put(key("value"), "v")),
        _ => increment_all([key("left"), key("right")]),
    }
}

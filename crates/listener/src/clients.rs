//! The admitted connections of one listener, on all threads.

use crate::trust::Trust;
use flotilla_gateway::ConnectionPermit;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

/// Shares of all connections for those without credentials: the ones that new connections displace,
/// the ones that stay, and both. So the three listeners always leave places for users.
const WAITING_PERCENT: usize = 25;
const STAYING_PERCENT: usize = 40;
const ANONYMOUS_PERCENT: usize = 45;

/// Clones share the connections.
#[derive(Clone)]
pub struct Clients(Arc<Mutex<State>>);

struct State {
    last_id: u64,
    /// The number of connections on each thread.
    loads: Vec<usize>,
    /// The thread of each connection that needs credentials and has no valid ones.
    unauthenticated: BTreeMap<u64, usize>,
    /// The subscribers of a Sentinel, which need no credentials.
    staying: BTreeSet<u64>,
    refused_stays: u64,
}

/// An admitted connection. It counts until this is dropped.
pub struct Client {
    id: u64,
    thread: usize,
    clients: Clients,
    /// `None` for a connection over the limit.
    place: Option<ConnectionPermit>,
    trust: Trust,
}

impl Clients {
    pub(super) fn new(threads: usize) -> Clients {
        let state = State {
            last_id: 0,
            loads: vec![0; threads],
            unauthenticated: BTreeMap::new(),
            staying: BTreeSet::new(),
            refused_stays: 0,
        };
        Clients(Arc::new(Mutex::new(state)))
    }

    pub(super) fn add_thread(&self) {
        self.lock().loads.push(0);
    }

    pub fn is_empty(&self) -> bool {
        self.lock().loads.iter().all(|load| *load == 0)
    }

    /// Assigns a connection to the thread with the fewest.
    pub(super) fn add(&self, place: ConnectionPermit, trust: Trust) -> Client {
        let mut state = self.lock();
        let threads = 0..state.loads.len();
        let thread = threads.min_by_key(|thread| state.loads[*thread]).expect("there is a thread");
        self.create(&mut state, thread, Some(place), trust)
    }

    /// One thread serves all connections over the limit, so that it can limit their number.
    pub(super) fn add_surplus(&self, trust: Trust) -> Client {
        self.create(&mut self.lock(), 0, None, trust)
    }

    fn create(
        &self,
        state: &mut State,
        thread: usize,
        place: Option<ConnectionPermit>,
        trust: Trust,
    ) -> Client {
        state.loads[thread] += 1;
        state.last_id += 1;
        Client { id: state.last_id, thread, clients: self.clone(), place, trust }
    }

    /// The id and the thread of the oldest unauthenticated connection, if there are too many.
    pub(super) fn evict_unauthenticated(&self, connections_max: usize) -> Option<(u64, usize)> {
        let mut state = self.lock();
        let left = (connections_max * ANONYMOUS_PERCENT / 100).saturating_sub(state.staying.len());
        let count_max = left.min(connections_max * WAITING_PERCENT / 100);
        if state.unauthenticated.len() <= count_max {
            return None;
        }
        state.unauthenticated.pop_first()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no thread panics with this lock")
    }
}

impl Client {
    /// Unique within the listener. Later connections have higher ids.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn trust(&self) -> Trust {
        self.trust
    }

    pub(super) fn thread(&self) -> usize {
        self.thread
    }

    /// Whether it came when all places were taken. It then serves only to administer the node.
    pub fn is_surplus(&self) -> bool {
        self.place.is_none()
    }

    pub fn mark_authenticated(&self) {
        self.clients.lock().unauthenticated.remove(&self.id);
    }

    /// Makes sure that no new connection displaces this one. Returns false if too many stay.
    pub fn try_stay(&self, connections_max: usize) -> bool {
        let mut state = self.clients.lock();
        if !state.unauthenticated.contains_key(&self.id) {
            return !self.is_surplus();
        }
        let count = state.staying.len();
        if count < connections_max * STAYING_PERCENT / 100 {
            state.unauthenticated.remove(&self.id);
            return state.staying.insert(self.id);
        }
        state.refused_stays += 1;
        if state.refused_stays.is_power_of_two() {
            tracing::warn!(
                refused = state.refused_stays,
                "the Sentinel has {count} subscribers without a token, and refuses further ones: \
                 raise --http-connections-max"
            );
        }
        false
    }

    pub fn mark_unauthenticated(&self) {
        if !self.is_surplus() {
            self.clients.lock().unauthenticated.insert(self.id, self.thread);
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut state = self.clients.lock();
        state.loads[self.thread] -= 1;
        state.unauthenticated.remove(&self.id);
        state.staying.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_gateway::{Admission, AdmissionLimits};
    use flotilla_types::Pools;

    fn connect(clients: &Clients) -> Client {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 1, pools: Pools::uniform(1) });
        clients.add(admission.connect(1).expect("a place"), Trust::None)
    }

    #[test]
    fn thread_with_the_fewest_connections_gets_the_next() {
        let clients = Clients::new(3);
        let mut open: Vec<Client> = (0..6).map(|_| connect(&clients)).collect();
        open.retain(|client| client.thread() != 1);
        open.extend((0..3).map(|_| connect(&clients)));
        assert_eq!(open.iter().map(Client::thread).collect::<Vec<_>>(), [0, 2, 0, 2, 1, 1, 0]);
    }

    #[test]
    fn oldest_unauthenticated_connection_of_any_thread_is_evicted() {
        let clients = Clients::new(4);
        let mut open: Vec<Client> = (0..4).map(|_| connect(&clients)).collect();
        for client in &open {
            client.mark_unauthenticated();
        }
        open[0].mark_authenticated();
        open.remove(1);
        assert_eq!(clients.evict_unauthenticated(4), Some((3, 2)));
        assert_eq!(clients.evict_unauthenticated(4), None);
    }
}

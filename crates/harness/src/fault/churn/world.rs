//! The nodes, and who uses each of them.

use crate::networks::Networks;
use crate::node_client::NodeClient;
use crate::progress::log;
use anyhow::{Context, bail};
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX};
use flotilla_local_cluster::operator::{Operator, POLL_INTERVAL};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Last messages of a node that could not join.
const JOIN_FAILURES: [&str; 2] =
    ["cannot join the cluster", "use an address that all other nodes can reach"];

pub(super) struct World<'a> {
    pub(super) cluster: RefCell<&'a mut Cluster>,
    pub(super) networks: &'a Networks,
    pub(super) nodes: Vec<NodeState>,
    pub(super) stop_faults: Cell<bool>,
    pub(super) stop_operators: Cell<bool>,
    pub(super) events: RefCell<BTreeMap<&'static str, u64>>,
    pub(super) faults: RefCell<Vec<String>>,
}

#[derive(Default)]
pub(super) struct NodeState {
    /// It has a fault, or must not get one.
    pub(super) has_fault: Cell<bool>,
    /// An operator changes its membership.
    pub(super) has_operator: Cell<bool>,
    /// It was removed. Its process must not start with the old data.
    pub(super) is_removed: Cell<bool>,
    /// Never reset, because a request can take effect long after it was sent.
    pub(super) removal_requested: Cell<bool>,
}

/// Why a process ended without a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Removed,
    NotJoined,
    Unexpected,
}

impl<'a> World<'a> {
    pub(super) fn new(cluster: &'a mut Cluster, networks: &'a Networks) -> World<'a> {
        World {
            nodes: (0..cluster.size()).map(|_| NodeState::default()).collect(),
            cluster: RefCell::new(cluster),
            networks,
            stop_faults: Cell::default(),
            stop_operators: Cell::default(),
            events: RefCell::default(),
            faults: RefCell::default(),
        }
    }

    pub(super) fn name(&self, node: usize) -> String {
        self.cluster.borrow().name(node).to_owned()
    }

    /// An operator that does not use this node. A paused node could apply a request later, to a new
    /// node of the same name.
    pub(super) fn operator_without(&self, node: usize) -> Operator {
        let cluster = self.cluster.borrow();
        Operator::new(cluster.addresses_without(node), cluster.token.clone())
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.events.borrow_mut().entry(event).or_default() += 1;
    }

    pub(super) fn has_counted(&self, events: &[&str]) -> bool {
        events.iter().any(|event| self.events.borrow().contains_key(event))
    }

    /// Records a fault of the store.
    pub(super) fn fault(&self, fault: String) {
        log(format!("FAULT: {fault}"));
        self.faults.borrow_mut().push(fault);
    }

    /// Waits until the node has no fault, and then keeps faults away from it.
    pub(super) async fn reserve(&self, node: usize) {
        while self.nodes[node].has_fault.get() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.nodes[node].has_fault.set(true);
    }

    pub(super) fn launch_member(&self, node: usize) -> anyhow::Result<()> {
        if self.nodes[node].is_removed.get() {
            Ok(())
        } else {
            self.cluster.borrow_mut().launch(node)
        }
    }

    fn delete_data(&self, node: usize) -> anyhow::Result<()> {
        let mut cluster = self.cluster.borrow_mut();
        // Otherwise the first node would create another cluster.
        cluster.spec_mut(node).join = cluster.addresses_without(node);
        let directory = &cluster.spec(node).data_dir;
        std::fs::remove_dir_all(directory)
            .with_context(|| format!("removing {}", directory.display()))
    }

    /// Starts a removed node without its data, and waits until it is ready.
    pub(super) async fn join_again(&self, node: usize) -> anyhow::Result<()> {
        self.delete_data(node)?;
        self.nodes[node].is_removed.set(false);
        self.launch_member(node)?;
        log(format!("{} joins again", self.name(node)));
        let deadline = Instant::now() + 2 * START_TIME_MAX;
        let mut client =
            NodeClient::new(self.cluster.borrow().spec(node).http, Duration::from_secs(1));
        while !client
            .exchange("GET", "/readyz", b"")
            .await
            .is_ok_and(|response| response.status == 200)
        {
            if Instant::now() > deadline {
                bail!(
                    "{} is not ready after it joined: {}",
                    self.name(node),
                    self.cluster.borrow().spec(node).output_tail()
                );
            }
            self.restart_if_ended(node)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns why the process of a node ended without a signal, if it did. Reports an unexpected
    /// end.
    pub(super) fn take_end(&self, node: usize) -> Option<End> {
        let mut cluster = self.cluster.borrow_mut();
        if !cluster.has_process(node) || !cluster.has_ended(node) {
            return None;
        }
        cluster.discard(node);
        let (name, output) = (cluster.name(node).to_owned(), cluster.spec(node).output_tail());
        let end = if cluster.reports_removal(node) && self.nodes[node].removal_requested.get() {
            End::Removed
        } else if output
            .lines()
            .last()
            .is_some_and(|line| JOIN_FAILURES.iter().any(|failure| line.contains(failure)))
        {
            End::NotJoined
        } else {
            self.fault(format!("{name} ended without a signal: {output}"));
            End::Unexpected
        };
        log(format!("{name} ended: {end:?}"));
        Some(end)
    }

    /// Restarts nodes that ended, except those with a fault or an operator.
    pub(super) fn restart_ended_nodes(&self) -> anyhow::Result<()> {
        let is_free = |node: &usize| {
            !self.nodes[*node].has_fault.get() && !self.nodes[*node].has_operator.get()
        };
        (0..self.nodes.len()).filter(is_free).try_for_each(|node| self.restart_if_ended(node))
    }

    fn restart_if_ended(&self, node: usize) -> anyhow::Result<()> {
        match self.take_end(node) {
            None => return Ok(()),
            // A request took effect after the operator had stopped waiting for it.
            Some(End::Removed) => {
                self.count("late removal");
                self.delete_data(node)?;
            }
            Some(End::NotJoined) => self.count("failed join"),
            Some(End::Unexpected) => {}
        }
        self.launch_member(node)
    }
}

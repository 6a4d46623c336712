//! A network namespace for each node, joined by a bridge. `iptables` cuts connections between
//! nodes, a [`router`] makes their links slow or lossy, and a [`proxy`] makes them stuck. Needs
//! root.

pub mod proxy;
pub mod router;

use crate::programs::run;
use anyhow::{Context, anyhow};
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::flags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

pub const HTTP_PORT: u16 = 7070;
const PEER_PORT: u16 = 7071;
const REDIS_PORT: u16 = 6380;

/// Packets that are dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    pub node: usize,
    /// Nodes that it is cut off from.
    pub others: Vec<usize>,
    pub direction: Direction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Both,
    /// Packets to the node.
    In,
    /// Packets from the node.
    Out,
}

/// The connections that one node opens to the peer port of another. They carry its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Link {
    pub from: usize,
    pub to: usize,
}

/// Removed when dropped. The number of the subnet is in all names, so that several runs can exist
/// at the same time.
#[derive(Debug)]
pub struct Networks {
    namespaces: Vec<String>,
    bridge: String,
    subnet: u8,
}

impl Networks {
    pub fn create(count: usize) -> anyhow::Result<Networks> {
        let is_free = |subnet: &u8| {
            run("ip", &["link", "add", &format!("flotilla{subnet}"), "type", "bridge"]).is_ok()
        };
        let subnet =
            (1..=254).find(is_free).context("cannot create a network bridge: root is needed")?;
        let namespaces = (0..count).map(|node| format!("flotilla{subnet}n{node}")).collect();
        let networks = Networks { namespaces, bridge: format!("flotilla{subnet}"), subnet };
        let bridge = networks.bridge.as_str();
        run("ip", &["addr", "add", &format!("{}/24", networks.bridge_address()), "dev", bridge])?;
        run("ip", &["link", "set", bridge, "up"])?;
        for (node, namespace) in networks.namespaces.iter().enumerate() {
            let (link, address) = (networks.link(node), format!("{}/24", networks.address(node)));
            run("ip", &["netns", "add", namespace])?;
            run(
                "ip",
                &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", namespace],
            )?;
            run("ip", &["link", "set", &link, "master", bridge, "up"])?;
            run("ip", &["-n", namespace, "addr", "add", &address, "dev", "eth0"])?;
            run("ip", &["-n", namespace, "link", "set", "eth0", "up"])?;
            run("ip", &["-n", namespace, "link", "set", "lo", "up"])?;
        }
        Ok(networks)
    }

    pub fn address(&self, node: usize) -> Ipv4Addr {
        [10, 77, self.subnet, 10 + node as u8].into()
    }

    fn bridge_address(&self) -> Ipv4Addr {
        [10, 77, self.subnet, 1].into()
    }

    fn link(&self, node: usize) -> String {
        format!("{}v{node}", self.bridge)
    }

    /// Command that runs another command in the node's network.
    pub fn wrapper(&self, node: usize) -> [String; 4] {
        ["ip".to_owned(), "netns".to_owned(), "exec".to_owned(), self.namespaces[node].clone()]
    }

    /// Nodes `n1`, `n2` and so on, each in its own network. The first one creates the cluster.
    pub fn specs(&self, directory: &Path) -> Vec<NodeSpec> {
        let at = |node: usize, port: u16| (self.address(node), port).into();
        let spec = |node: usize| {
            let join = if node == 0 { Vec::new() } else { vec![at(0, HTTP_PORT)] };
            let mut spec = NodeSpec::new(
                &format!("n{}", node + 1),
                directory,
                at(node, HTTP_PORT),
                at(node, PEER_PORT),
                join,
            );
            spec.resp = Some(at(node, REDIS_PORT));
            spec.flags = flags(&["--insecure", "--certificate-lifetime=1m"]);
            spec.wrapper = self.wrapper(node).map(Into::into).to_vec();
            spec
        };
        (0..self.namespaces.len()).map(spec).collect()
    }

    /// The cut between a node and all others. Clients still reach it.
    pub fn isolation(&self, node: usize) -> Cut {
        Cut {
            node,
            others: (0..self.namespaces.len()).filter(|other| *other != node).collect(),
            direction: Direction::Both,
        }
    }

    pub fn cut(&self, cut: &Cut) -> anyhow::Result<()> {
        self.change_rules(cut, "-A")
    }

    pub fn heal(&self, cut: &Cut) -> anyhow::Result<()> {
        self.change_rules(cut, "-D")
    }

    /// Drops the packets of one link. The opposite link still works.
    pub fn block(&self, link: Link) -> anyhow::Result<()> {
        self.change_link(link, "-A")
    }

    pub fn unblock(&self, link: Link) -> anyhow::Result<()> {
        self.change_link(link, "-D")
    }

    fn change_link(&self, link: Link, action: &str) -> anyhow::Result<()> {
        let rule = format!("-s {} -p tcp --dport {PEER_PORT} -j DROP", self.address(link.from));
        self.run_in(link.to, &format!("iptables -w {action} INPUT {rule}"))
    }

    /// Later connections of the node send a burst at once, without pacing or slow start.
    pub fn open_tcp_windows(&self, node: usize) -> anyhow::Result<()> {
        let route = format!("10.77.{}.0/24 dev eth0", self.subnet);
        let settings = "congctl reno initcwnd 1000 initrwnd 1000";
        self.run_in(node, &format!("ip route replace {route} {settings}"))?;
        self.open_in(node, || std::fs::write("/proc/sys/net/ipv4/tcp_slow_start_after_idle", "0"))
    }

    /// Opens a socket or a device in the network of a node.
    pub fn open_in<T: Send>(
        &self,
        node: usize,
        open: impl FnOnce() -> io::Result<T> + Send,
    ) -> anyhow::Result<T> {
        let namespace = File::open(Path::new("/run/netns").join(&self.namespaces[node]))?;
        let enter_and_open = || {
            // It affects only this thread.
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            open()
        };
        let opened = std::thread::scope(|scope| scope.spawn(enter_and_open).join());
        Ok(opened.map_err(|_| anyhow!("the thread in the namespace panicked"))??)
    }

    fn run_in(&self, node: usize, command: &str) -> anyhow::Result<()> {
        let mut arguments = vec!["netns", "exec", &self.namespaces[node]];
        arguments.extend(command.split_whitespace());
        run("ip", &arguments)
    }

    fn change_rules(&self, cut: &Cut, action: &str) -> anyhow::Result<()> {
        let others = cut
            .others
            .iter()
            .map(|other| self.address(*other).to_string())
            .collect::<Vec<_>>()
            .join(",");
        for (chain, side, other_direction) in
            [("INPUT", "-s", Direction::Out), ("OUTPUT", "-d", Direction::In)]
        {
            if cut.direction != other_direction {
                self.run_in(
                    cut.node,
                    &format!("iptables -w {action} {chain} {side} {others} -j DROP"),
                )?;
            }
        }
        Ok(())
    }
}

impl Drop for Networks {
    fn drop(&mut self) {
        // Some parts may not exist.
        for (node, namespace) in self.namespaces.iter().enumerate() {
            let _ = run("ip", &["link", "del", &self.link(node)]);
            let _ = run("ip", &["netns", "del", namespace]);
        }
        let _ = run("ip", &["link", "del", &self.bridge]);
    }
}

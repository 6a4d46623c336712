//! Runs real nodes under callgrind so that a run repeats exactly, however busy the machine is.
//!
//! The preloaded library `scheduler.c` lets one thread of one node run at a time, in a fixed order.
//! It also replaces the clocks and the random numbers. Time passes only when the harness says so.
//!
//! The library knows the calls in which Rust's threads and tokio block. A thread that blocks in
//! another call keeps the turn, and the run fails after [`ANSWER_TIME_MAX`].

mod profile;

pub use profile::Profile;

use crate::programs::compile_library;
use anyhow::{Context, bail};
use flotilla_local_cluster::cluster::flags;
use flotilla_local_cluster::{NodeProcess, NodeSpec};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// By the real clock. Only a node that hangs needs this long.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(300);
/// The clocks of the nodes advance in steps of this length.
const TIME_STEP: Duration = Duration::from_millis(30);
/// Nodes that are still busy after this many rounds at one instant never become idle.
const ROUNDS_MAX: u64 = 1_000;

/// The orders of `scheduler.c`, besides the time.
const INSTRUMENT: i64 = -1;
const ZERO: i64 = -2;
const DUMP: i64 = -3;

pub struct Lockstep {
    nodes: Vec<Node>,
    now: Duration,
    tally: Tally,
}

struct Node {
    spec: NodeSpec,
    _process: NodeProcess,
    orders: UnixStream,
    /// Callgrind numbers the profiles of a process from 1.
    dumps: usize,
}

/// What nodes have done.
#[derive(Default)]
pub struct Tally {
    /// How often a thread has continued after a wait.
    pub turns: u64,
    /// By `memcpy` and `memmove`, except from or to the stack.
    pub bytes_copied: u64,
    /// Writes to sockets.
    pub sends: u64,
    pub bytes_sent: u64,
    pub syncs: u64,
}

/// A connection to a node.
pub struct Client(TcpStream);

pub struct Answer {
    pub bytes: Vec<u8>,
    /// How often the work has returned to an earlier node, before the last byte arrived.
    pub round_trips: u64,
}

impl Lockstep {
    /// The nodes have not run yet.
    pub async fn start(
        binary: &Path,
        mut specs: Vec<NodeSpec>,
        directory: &Path,
        seed: u64,
    ) -> anyhow::Result<Lockstep> {
        let library = compile_library(directory, "scheduler", include_str!("scheduler.c"))
            .context("the library needs cc, and the headers of valgrind")?;
        let mut started = Vec::new();
        for (number, spec) in (1..).zip(&mut specs) {
            let socket = spec.output.with_extension("socket");
            let listener = UnixListener::bind(&socket)
                .with_context(|| format!("binding {}", socket.display()))?;
            spec.wrapper = flags(&["valgrind", "--tool=callgrind", "--instr-atstart=no"]);
            spec.wrapper.extend(flags(&["--vgdb=no", "--separate-recs=1", "--dump-line=no"]));
            spec.wrapper.push(format!("--callgrind-out-file={}", profiles(spec).display()).into());
            let seed = seed.wrapping_mul(1_000).wrapping_add(number);
            spec.environment.extend([
                ("LD_PRELOAD".into(), library.clone().into()),
                ("LOCKSTEP_SOCKET".into(), socket.into()),
                ("LOCKSTEP_SEED".into(), seed.to_string().into()),
            ]);
            started.push((listener, spec.start(binary)?));
        }
        let mut nodes = Vec::new();
        for (spec, (listener, process)) in specs.into_iter().zip(started) {
            let accepted = timeout(ANSWER_TIME_MAX, listener.accept()).await;
            let (orders, _) = accepted.with_context(|| failure(&spec))??;
            let mut node = Node { spec, _process: process, orders, dumps: 0 };
            node.read_tally().await?;
            nodes.push(node);
        }
        Ok(Lockstep { nodes, now: Duration::from_secs(1), tally: Tally::default() })
    }

    pub fn spec(&self, node: usize) -> &NodeSpec {
        &self.nodes[node].spec
    }

    /// The work of all nodes since the last call.
    pub fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }

    pub async fn pass_time(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = self.now + time;
        while self.now < end {
            self.now += TIME_STEP;
            self.run_until_idle(0, |_| Ok(())).await?;
        }
        Ok(())
    }

    /// Sends bytes to `node`, and runs all nodes until they are idle. No time passes.
    pub async fn ask(
        &mut self,
        node: usize,
        client: &mut Client,
        request: &[u8],
    ) -> anyhow::Result<Answer> {
        client.0.write_all(request).context("sending a request")?;
        let mut answer = Answer { bytes: Vec::new(), round_trips: 0 };
        let read = |round| {
            let before = answer.bytes.len();
            client.read_available(&mut answer.bytes)?;
            if answer.bytes.len() > before {
                answer.round_trips = round;
            }
            Ok(())
        };
        self.run_until_idle(node, read).await?;
        Ok(answer)
    }

    /// In a round, each node runs until all its threads wait. `first` begins.
    async fn run_until_idle(
        &mut self,
        first: usize,
        mut after_round: impl FnMut(u64) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let now = i64::try_from(self.now.as_nanos())?;
        let count = self.nodes.len();
        // Only another node can give an idle node work.
        let mut waiting = count;
        for round in 0..ROUNDS_MAX {
            for step in 0..count {
                let node = &mut self.nodes[(first + step) % count];
                let work = node.order(now).await?;
                waiting = if work.turns > 0 { count - 1 } else { waiting - 1 };
                self.tally.add(&work);
                if waiting == 0 {
                    break;
                }
            }
            after_round(round)?;
            if waiting == 0 {
                return Ok(());
            }
        }
        bail!("the nodes are still busy after {ROUNDS_MAX} rounds")
    }

    /// Until now, the nodes have run several times as fast, and callgrind has counted nothing.
    pub async fn instrument(&mut self) -> anyhow::Result<()> {
        self.order_all(INSTRUMENT).await
    }

    pub async fn begin_profile(&mut self) -> anyhow::Result<()> {
        self.order_all(ZERO).await
    }

    /// Returns the sum of all nodes, and the file of each.
    pub async fn end_profile(&mut self) -> anyhow::Result<(Profile, Vec<PathBuf>)> {
        self.order_all(DUMP).await?;
        let mut profile = Profile::default();
        let mut files = Vec::new();
        for node in &mut self.nodes {
            node.dumps += 1;
            let file = profiles(&node.spec).with_added_extension(node.dumps.to_string());
            let added = std::fs::read_to_string(&file).map(|text| profile.add(&text));
            added.with_context(|| format!("reading {}", file.display()))??;
            files.push(file);
        }
        Ok((profile, files))
    }

    async fn order_all(&mut self, order: i64) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.order(order).await?;
        }
        Ok(())
    }
}

impl Node {
    async fn order(&mut self, order: i64) -> anyhow::Result<Tally> {
        self.orders.write_all(&order.to_ne_bytes()).await.with_context(|| failure(&self.spec))?;
        self.read_tally().await
    }

    async fn read_tally(&mut self) -> anyhow::Result<Tally> {
        let mut fields = [[0; 8]; 5];
        let read = timeout(ANSWER_TIME_MAX, self.orders.read_exact(fields.as_flattened_mut()));
        read.await.map_err(io::Error::from).flatten().with_context(|| failure(&self.spec))?;
        let [turns, bytes_copied, sends, bytes_sent, syncs] = fields.map(u64::from_ne_bytes);
        Ok(Tally { turns, bytes_copied, sends, bytes_sent, syncs })
    }
}

impl Tally {
    fn add(&mut self, other: &Tally) {
        self.turns += other.turns;
        self.bytes_copied += other.bytes_copied;
        self.sends += other.sends;
        self.bytes_sent += other.bytes_sent;
        self.syncs += other.syncs;
    }
}

impl Client {
    /// Like the sockets of the nodes, it sends at once, and does not pace its packets.
    #[expect(unsafe_code, reason = "std cannot select the congestion control")]
    pub fn connect(address: SocketAddr) -> anyhow::Result<Client> {
        let stream = TcpStream::connect(address).with_context(|| format!("reaching {address}"))?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let (socket, name) = (stream.as_raw_fd(), c"reno".as_ptr().cast());
        // SAFETY: the socket is open, and the name has four bytes.
        if unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_CONGESTION, name, 4) } < 0
        {
            return Err(io::Error::last_os_error()).context("selecting the congestion control");
        }
        Ok(Client(stream))
    }

    pub fn read_available(&mut self, bytes: &mut Vec<u8>) -> io::Result<()> {
        match self.0.read_to_end(bytes) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}

fn profiles(spec: &NodeSpec) -> PathBuf {
    spec.output.with_extension("callgrind")
}

fn failure(spec: &NodeSpec) -> String {
    format!("{} has ended or hangs: {}", spec.name, spec.output_tail())
}

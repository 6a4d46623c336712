//! Delays and drops packets between nodes, also on a kernel without netem.
//!
//! Each node has a TUN device, and threads copy packets between them. Only pairs of nodes with a
//! [`Shape`] use the devices. Other pairs, and all clients, stay on the bridge. The devices pass up
//! to 64 KiB of TCP segments as one packet. That saves CPU time, but they are also lost together.

use super::Networks;
use flotilla_types::Rng;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const DEVICE: &str = "shaped";
/// The `virtio_net_hdr` before each IP packet.
const HEADER_BYTES: usize = 10;
const DESTINATION_OFFSET: usize = HEADER_BYTES + 16;
const PACKETS_IN_FLIGHT_MAX: usize = 8192;
/// A packet that would wait longer for bandwidth is dropped.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(200);

/// Loss and limits apply to each direction.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub round_trip: Duration,
    pub loss_percent: u64,
    pub bytes_per_second: Option<u32>,
    /// Larger packets are dropped without a notice, as with a wrong MTU.
    pub packet_bytes_max: usize,
}

impl Shape {
    pub const PERFECT: Shape = Shape {
        round_trip: Duration::ZERO,
        loss_percent: 0,
        bytes_per_second: None,
        packet_bytes_max: usize::MAX,
    };

    pub const fn round_trip_ms(ms: u64) -> Shape {
        Shape { round_trip: Duration::from_millis(ms), ..Shape::PERFECT }
    }
}

/// Dropping it removes the devices, which ends the threads.
pub struct Router {
    networks: Rc<Networks>,
    ports: Vec<Arc<Port>>,
}

/// The device of a node, and the routes of the packets that the node sends.
struct Port {
    device: File,
    routes: Mutex<HashMap<Ipv4Addr, Route>>,
}

struct Route {
    shape: Shape,
    /// When the queued packets have been sent.
    idle_at: Instant,
    in_flight: mpsc::SyncSender<(Instant, Vec<u8>)>,
}

impl Router {
    pub fn create(networks: &Rc<Networks>, seed: u64) -> anyhow::Result<Router> {
        let mut router = Router { networks: Rc::clone(networks), ports: Vec::new() };
        let mut rng = Rng::new(seed);
        for node in 0..networks.namespaces.len() {
            let device = networks.open_in(node, open_device)?;
            networks
                .run_in(node, &format!("ip link set {DEVICE} up qlen {PACKETS_IN_FLIGHT_MAX}"))?;
            let port = Arc::new(Port { device, routes: Mutex::default() });
            router.ports.push(Arc::clone(&port));
            let rng = rng.fork();
            thread::spawn(move || port.forward(rng));
        }
        Ok(router)
    }

    /// Applies to the packets between this node and all others, also on open connections.
    pub fn shape(&self, node: usize, shape: Shape) -> anyhow::Result<()> {
        (0..self.ports.len())
            .filter(|other| *other != node)
            .try_for_each(|other| self.shape_pair([node, other], shape))
    }

    pub fn shape_all(&self, shape: Shape) -> anyhow::Result<()> {
        for node in 0..self.ports.len() {
            (0..node).try_for_each(|other| self.shape_pair([node, other], shape))?;
        }
        Ok(())
    }

    fn shape_pair(&self, [one, other]: [usize; 2], shape: Shape) -> anyhow::Result<()> {
        for (from, to) in [(one, other), (other, one)] {
            let address = self.networks.address(to);
            let route = Route::open(Arc::clone(&self.ports[to]), shape);
            self.ports[from].routes.lock().expect("no thread panics").insert(address, route);
            self.networks.run_in(from, &format!("ip route replace {address} dev {DEVICE}"))?;
        }
        Ok(())
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        for (node, port) in self.ports.iter().enumerate() {
            port.routes.lock().expect("no thread panics").clear();
            let _ = self.networks.run_in(node, &format!("ip link del {DEVICE}"));
        }
    }
}

impl Port {
    /// Runs until the device is removed.
    fn forward(&self, mut rng: Rng) {
        let mut buffer = vec![0; HEADER_BYTES + (64 << 10)];
        while let Ok(length) = (&self.device).read(&mut buffer) {
            let address: [u8; 4] =
                *buffer[DESTINATION_OFFSET..].first_chunk().expect("the buffer is longer");
            let mut routes = self.routes.lock().expect("no thread panics");
            if let Some(route) = routes.get_mut(&address.into()) {
                route.send(&buffer[..length], &mut rng);
            }
        }
    }
}

impl Route {
    fn open(receiver: Arc<Port>, shape: Shape) -> Route {
        let (in_flight, packets) = mpsc::sync_channel::<(Instant, Vec<u8>)>(PACKETS_IN_FLIGHT_MAX);
        thread::spawn(move || {
            for (due, packet) in packets {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let _ = (&receiver.device).write_all(&packet);
            }
        });
        Route { shape, idle_at: Instant::now(), in_flight }
    }

    fn send(&mut self, packet: &[u8], rng: &mut Rng) {
        let now = Instant::now();
        let bytes = packet.len() - HEADER_BYTES;
        let is_full = self.idle_at > now + QUEUE_TIME_MAX;
        if is_full
            || bytes > self.shape.packet_bytes_max
            || rng.chance(self.shape.loss_percent, 100)
        {
            return;
        }
        self.idle_at = self.idle_at.max(now);
        if let Some(rate) = self.shape.bytes_per_second {
            self.idle_at += Duration::from_secs(bytes as u64) / rate;
        }
        let due = self.idle_at + self.shape.round_trip / 2;
        let _ = self.in_flight.try_send((due, packet.to_vec()));
    }
}

#[expect(unsafe_code, reason = "std has no functions for TUN devices")]
fn open_device() -> io::Result<File> {
    let device = File::options().read(true).write(true).open("/dev/net/tun")?;
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the first call uses the bytes of one `ifreq`, and the second one no memory.
    let is_open = unsafe {
        libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) == 0
            && libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) == 0
    };
    if is_open { Ok(device) } else { Err(io::Error::last_os_error()) }
}

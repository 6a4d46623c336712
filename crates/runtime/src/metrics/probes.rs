//! What this node measures of itself, and the verdict on it.

use crate::Runtime;
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::probes::MachineSample;

pub(super) fn write(exposition: &mut Exposition, runtime: &Runtime) {
    let (verdict, probes) = runtime.handle.with_node(|node| {
        (node.control().verdicts.of(node.id()), node.view().probes().unwrap_or_default())
    });
    let is_sick = verdict.is_some_and(|verdict| verdict.is_sick());
    exposition.sample(&Sample::gauge(
        "flotilla_node_sick",
        "1 if leaders avoid this node because it is much slower than the others, or fails often.",
        is_sick.into(),
    ));
    let MachineSample { sync, read, wake, .. } = probes.machine;
    for (name, help, time) in [
        ("flotilla_probe_sync_seconds", "Usual time to write and sync one page.", sync),
        ("flotilla_probe_read_seconds", "Usual time to read one page from the disk.", read),
        ("flotilla_probe_wake_seconds", "Usual wait of a thread for a processor.", wake),
        ("flotilla_probe_round_trip_seconds", "Usual round trip to a majority.", probes.round_trip),
    ] {
        exposition.sample(&Sample::measure(name, help, time.duration().as_secs_f64()));
    }
}

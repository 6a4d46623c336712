//! All nodes restart, so that all links are new.

use super::voters;
use crate::world::SimEvent;
use std::time::Duration;

#[test]
fn five_voters_become_ready_after_a_restart() {
    let mut world = voters(5, 1, None);
    for number in 0..5 {
        world.kill(number, false);
        world.schedule(
            Duration::from_millis(20),
            SimEvent::Start(number, world.hosts[number].incarnation),
        );
    }
    world.wait_until_converged();
    assert!(world.violation.is_none(), "{:?}", world.violation);
}

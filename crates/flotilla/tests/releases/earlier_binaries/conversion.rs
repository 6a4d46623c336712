//! Kills nodes while they convert a directory of release 0.1.

use super::{binary_of, write_cluster};
use crate::releases::content::{Content, Preserved};
use crate::releases::stored_data::assert_opens_whole;
use crate::releases::{RELEASE_01, archive, current_binary};
use flotilla_types::Rng;
use std::collections::BTreeMap;
use std::time::Duration;

const ROUNDS_MAX: usize = 100;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn conversion_survives_kills() {
    let mut rng = Rng::new(1);
    for (name, kills) in [("one-killed", 20), ("three-killed", 6)] {
        let mut cluster = write_cluster(RELEASE_01, name, 40);
        let saved = tempfile::tempdir().expect("a temporary directory");
        let saved = saved.path().join("cluster.zip");
        archive::pack(&cluster.path(""), &saved);
        let mut delay_max = Duration::from_secs(2);
        let mut stages = BTreeMap::<_, u32>::new();
        for round in 0..ROUNDS_MAX {
            if stages.values().sum::<u32>() == kills {
                break;
            }
            cluster.kill_all();
            std::fs::remove_dir_all(cluster.path("")).expect("the last round");
            archive::unpack(&saved, &cluster.path(""));
            let node = round % cluster.size();
            cluster.launch(node, current_binary());
            cluster.wait_for("a conversion", || cluster.output(node).find("converting"));
            std::thread::sleep(delay_max * rng.below(100) as u32 / 100);
            cluster.kill_all();
            let exists = |name: &&str| cluster.spec(node).data_dir.join(name).exists();
            let stage = ["release-0.1", "converting/log", "converting"].into_iter().find(exists);
            if stage == Some("release-0.1") && !exists(&"converting") {
                // The conversion had ended.
                delay_max = delay_max * 9 / 10;
                continue;
            }
            *stages.entry(stage).or_default() += 1;
            if stage == Some("converting") && round % 2 == 0 {
                cluster.start_all(&binary_of(RELEASE_01));
                Content::load(&cluster).verify(&cluster, Preserved::Values);
                cluster.kill_all();
            }
            assert_opens_whole(&mut cluster);
        }
        assert_eq!(stages.values().sum::<u32>(), kills);
        println!("{name}: equal after kills at {stages:?}");
    }
}

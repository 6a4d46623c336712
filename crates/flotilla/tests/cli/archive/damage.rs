//! Damaged files are named, and nothing is restored from them. An archive has one writer.

use super::site::{INTERVAL, Site, catch_up, stop, wait_for_events};
use flotilla_local_cluster::follower::listed_points;
use std::fs;
use std::path::Path;

/// Damages a file in each way, and repairs it in the end. `other` is another intact file.
fn for_each_damage(file: &Path, other: &Path, check: impl Fn()) {
    let intact = fs::read(file).expect("a file");
    let length = intact.len();
    let flipped = [0, 20, length / 2, length - 1].map(|at| {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        bytes
    });
    let cut = [0, length / 2, length - 1].map(|end| intact[..end].to_vec());
    let replaced = [[&intact[..], b"x"].concat(), fs::read(other).expect("a file")];
    for bytes in flipped.into_iter().chain(cut).chain(replaced) {
        fs::write(file, bytes).expect("space");
        check();
    }
    fs::remove_file(file).expect("removed");
    check();
    fs::write(file, intact).expect("space");
}

#[test]
fn damaged_log_file_is_named_and_costs_only_later_points() {
    let site = Site::small();
    let target = site.path("archive");
    site.succeed("put k early");
    let mut backup = site.back_up(&target);
    site.succeed("put k late");
    catch_up(&mut backup);
    wait_for_events(&mut backup, "point", 2);
    stop(&mut backup);
    let first = site.points(&target)[0];

    let copy = Site::small();
    let name = "log/000000000002.flotilla";
    let file = Path::new(&target).join(name);
    for_each_damage(&file, &file.with_file_name("000000000003.flotilla"), || {
        let (code, listing, error) = copy.run(&format!("restore {target} --dry-run --json"));
        assert!(code == 1 && error.contains(name), "{code}: {error}");
        assert_eq!(listed_points(&serde_json::from_str(&listing).unwrap()).unwrap(), [first]);
        copy.fail(&format!("restore {target}"), name);
        // A standby waits for a missing file.
        if file.exists() {
            copy.fail(&format!("restore --follow {target}"), name);
        }
        assert_eq!(copy.succeed("export"), "");
    });
    site.assert_restored_by(&target);

    fs::remove_file(file).unwrap();
    copy.succeed(&format!("restore {target} --at {first}"));
    assert_eq!(copy.succeed("get k"), "early");
}

#[test]
fn damaged_base_is_named() {
    let site = Site::small();
    let target = site.path("archive");
    site.succeed("put k v");
    let mut backup = site.follow(&format!("backup --follow {target} {INTERVAL} --base-every 1s"));
    wait_for_events(&mut backup, "base", 2);
    stop(&mut backup);
    let points = site.points(&target);

    let bases = fs::read_dir(format!("{target}/base")).unwrap();
    let mut bases = Vec::from_iter(bases.map(|entry| entry.unwrap().path()));
    bases.sort();
    let name = bases[0].file_name().unwrap().to_str().unwrap();
    let copy = Site::small();
    for_each_damage(&bases[0], &bases[1], || {
        let (code, listing, error) = copy.run(&format!("restore {target} --dry-run --json"));
        assert!(code == 1 && error.contains(name), "{code}: {error}");
        let left = listed_points(&serde_json::from_str(&listing).unwrap()).unwrap();
        assert_eq!(left.last(), points.last(), "the next base is intact");
        let lost = points.iter().find(|point| !left.contains(point)).expect("a lost point");
        copy.fail(&format!("restore {target} --at {lost}"), name);
        assert_eq!(copy.succeed("export"), "");
    });
}

#[test]
fn directory_refuses_a_second_writer_and_another_cluster() {
    let site = Site::small();
    let target = site.path("archive");
    let command = format!("backup --follow {target}");
    let mut backup = site.back_up(&target);
    site.fail(&command, "another `flotilla backup --follow` writes to");
    site.succeed("put k v");
    catch_up(&mut backup);
    stop(&mut backup);

    Site::small().fail(&command, "belongs to another cluster");
    assert_eq!(site.points(&target), backup.points().unwrap());
    site.assert_restored_by(&target);
}

//! Runs the commands of the drills in `docs/operations/backup.md`. Only the interval is shorter.

use super::mock_s3::MockS3;
use super::site::{INTERVAL, Site, catch_up, stop};
use crate::cluster::TestCluster;
use crate::{block_on, wait_for};
use flotilla_local_cluster::follower::{Follower, now_ms};
use std::net::SocketAddr;

const GUIDE: &str = include_str!("../../../../../docs/operations/backup.md");

/// All commands below a heading, without the name of the program.
fn commands<const COUNT: usize>(heading: &str) -> [&'static str; COUNT] {
    let (_, rest) = GUIDE.split_once(&format!("# {heading}\n")).expect(heading);
    let lines = rest.lines().take_while(|line| !line.starts_with('#'));
    let commands =
        lines.filter_map(|line| line.trim().strip_prefix("flotilla ")?.split('#').next());
    Vec::from_iter(commands).try_into().expect("the test runs each command of the section")
}

/// A key of each type, in two databases.
pub(super) fn fill(site: &Site) {
    let mut redis = site.redis();
    for line in [
        "SET string v PXAT 4102444800123",
        "HSET hash f v",
        "RPUSH list a b",
        "SELECT 3",
        "SADD set a b",
        "ZADD zset 1 a",
        "XADD stream 1-1 f v",
    ] {
        redis.run(line);
    }
}

fn start_backup(site: &Site, command: &str) -> Follower {
    let mut backup = site.follow(&format!("{command} {INTERVAL}"));
    catch_up(&mut backup);
    backup
}

#[test]
fn undo_a_del() {
    let [back_up] = commands("Continuous backup");
    let [export, import] = commands("Drill: undo a DEL");
    let site = Site::small().with_s3(MockS3::start().address);
    let mut backup = start_backup(&site, back_up);
    site.redis().run("MSET cart:42 lost other old");
    let good = catch_up(&mut backup);
    site.redis().run("DEL cart:42");
    site.redis().run("SET other new");
    catch_up(&mut backup);
    site.succeed(&export.replace("\"10m ago\"", &good.to_string()));
    site.succeed(import);
    assert_eq!(site.succeed("scan"), "cart:42\tlost\nother\tnew");
}

#[test]
fn undo_the_flushdb_of_one_application() {
    let [back_up] = commands("Continuous backup");
    let [list, export, import] = commands("Drill: undo a FLUSHDB");
    let site = Site::small().with_s3(MockS3::start().address);
    let mut backup = start_backup(&site, back_up);
    let [mut other, mut shop] = [0, 2].map(|db| crate::cli::databases::select(&site.cluster, db));
    other.commit((0..200).map(|number| format!("SET k{number} old")));
    shop.commit((0..20).map(|number| format!("SET k{number} lost")));
    catch_up(&mut backup);
    shop.run("FLUSHDB");
    other.run("SET k0 new");
    catch_up(&mut backup);

    let table = site.succeed(list);
    let row = table.lines().find(|line| line.ends_with("220 (db 0: 200; db 2: 20)")).expect(&table);
    let last_good = row.split_whitespace().nth(1).expect("the column TO");
    site.fail(&format!("restore {} --at {last_good}", super::PROD), "export --from");
    let (export, _) = export.split_once("--at").expect("a time");
    site.succeed(&format!("{export} --at {last_good}"));
    site.succeed(import);
    assert_eq!(site.succeed("scan --db 2").matches("lost").count(), 20);
    assert_eq!(site.succeed("get k0"), "new");
}

#[test]
fn undo_a_flushall() {
    let [back_up] = commands("Continuous backup");
    let [list, restore] = commands("Drill: undo a FLUSHALL");
    let site = Site::small().with_s3(MockS3::start().address);
    let mut backup = start_backup(&site, back_up);
    let expected = Site::small();
    fill(&expected);
    fill(&site);
    catch_up(&mut backup);
    site.redis().run("FLUSHALL");
    site.succeed("put after mistake");
    catch_up(&mut backup);

    // The columns are FROM, TO, POINTS and KEYS AT THE END.
    let table = site.succeed(list);
    let ranges = table.lines().filter_map(|line| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        Some((cells.get(3)?.parse::<u64>().ok()?, cells[1]))
    });
    let (_, last_good) = ranges.max().expect(&table);
    let (restore, _) = restore.split_once("--at").expect("a time");
    let restore = format!("{restore} --at {last_good}");
    site.fail(&restore, "empty");
    assert_eq!(site.succeed("get after"), "mistake");
    site.redis().run("FLUSHALL");
    site.succeed(&restore);
    site.redis().assert_equals(&mut expected.redis());

    site.succeed("put after restore");
    catch_up(&mut backup);
    site.assert_restored_by(super::PROD);
}

#[test]
fn lose_the_site_and_fail_back() {
    switch_sites(MockS3::start().address);
}

pub(super) fn switch_sites(s3: SocketAddr) {
    let [back_up] = commands("Continuous backup");
    let [follow] = commands("A standby cluster");
    let mut a = Site::small().with_s3(s3);
    let b = Site::of(TestCluster::replicated()).with_s3(s3);
    let token = a.succeed("user create shop --read shop/ --write shop/");
    let mut backup = start_backup(&a, back_up);
    let mut standby = b.follow(follow);
    catch_up(&mut standby);
    let expected = Site::small();
    fill(&expected);
    fill(&a);
    catch_up(&mut backup);
    b.fail("put early 1", "restor");
    a.cluster.kill_all();
    backup.kill().expect("it runs");

    let [promote, back_up] = commands("Drill: lose the site");
    let promoted = b.json(promote)["restore_point_ms"].as_u64();
    assert!(promoted >= backup.points().expect("points").pop());
    assert_eq!(b.json(promote)["restore_point_ms"].as_u64(), promoted);
    block_on(standby.wait_for_success()).expect("the standby ends");
    b.redis().assert_equals(&mut expected.redis());
    let backup = start_backup(&b, back_up);

    let a = Site::small().with_s3(s3);
    fail_back(b, backup, &a, &token);
    expected.redis().run("SET shop/last 1");
    a.redis().assert_equals(&mut expected.redis());
    a.assert_restored_by("s3://backups/site-a");
}

fn fail_back(mut b: Site, mut backup: Follower, a: &Site, token: &str) {
    let [follow, promote, back_up] = commands("Drill: fail back");
    let as_shop = |site: &Site, command| {
        let mut client = site.redis();
        client.run(&format!("AUTH shop {token}"));
        client.run(command);
    };
    let mut standby = a.follow(follow);
    catch_up(&mut standby);
    as_shop(&b, "SET shop/last 1");
    let stopped_ms = now_ms();
    wait_for("a later point in the status", || {
        let status = b.json("cluster status");
        status["continuous_backup"]["point_ms"].as_u64().filter(|point| *point > stopped_ms)
    });
    b.cluster.stop_all();
    stop(&mut backup);

    a.succeed(promote);
    block_on(standby.wait_for_success()).expect("the standby ends");
    as_shop(a, "GET shop/last");
    stop(&mut start_backup(a, back_up));
}

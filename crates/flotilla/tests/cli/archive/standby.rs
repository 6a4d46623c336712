//! Late and delayed standbys, and the users of a restored cluster.

use super::site::{Site, catch_up, stop, wait_for_events};
use flotilla_api::redis::Value;
use flotilla_local_cluster::follower::now_ms;

const PROBLEM: &str = "check `flotilla restore --follow`";
const METRIC: &str = "flotilla_standby_late_timestamp_seconds";

#[test]
fn standby_without_new_points_raises_the_alert_until_its_promotion() {
    let [primary, site] = [Site::small(), Site::small()];
    let target = primary.path("archive");
    let mut backup = primary.back_up(&target);
    let promote = format!("restore --promote {target}");
    primary.fail(&promote, "is not a standby");
    let mut standby = site.follow(&format!("restore --follow {target} --alert-after 1s"));
    catch_up(&mut standby);
    stop(&mut backup);
    site.wait_for_alert(PROBLEM, METRIC);
    assert!(site.run("cluster status").1.contains("standby: last point"));

    site.fail(&format!("{promote} --at {}", site.points(&target)[0]), "is already past");
    site.succeed(&promote);
    site.wait_for_no_alert(PROBLEM, METRIC);
}

#[test]
fn delayed_standby_is_promoted_to_a_point_before_the_mistake() {
    let [primary, site] = [Site::small(), Site::small()];
    let target = primary.path("archive");
    let mut backup = primary.back_up(&target);
    let mut standby = site.follow(&format!("restore --follow {target} --delay 2s"));
    wait_for_events(&mut standby, "point", 2);
    stop(&mut standby);
    assert!(standby.points().unwrap().iter().all(|point| point + 2_000 <= now_ms()));

    primary.succeed("put k v");
    let good = catch_up(&mut backup);
    primary.redis().run("FLUSHALL");
    catch_up(&mut backup);
    site.fail(&format!("restore {target}"), "the cluster is a standby");
    site.succeed(&format!("restore --promote {target} --at {good}"));
    assert_eq!(site.succeed("get k"), "v");
}

#[test]
fn users_of_the_point_are_restored_only_on_request() {
    let [primary, mut site] = [Site::small(), Site::small()];
    let target = primary.path("archive");
    let mut backup = primary.back_up(&target);
    let shop = primary.succeed("user create shop --read shop/");
    let old_admin = primary.succeed("user create admin --admin");
    primary.succeed("put shop/1 v");
    let users = primary.succeed("user list");
    let restore = format!("restore {target} --at {}", catch_up(&mut backup));
    primary.succeed("user create later --admin");
    catch_up(&mut backup);

    crate::block_on(site.cluster.nodes.secure()).unwrap();
    let admin = site.cluster.nodes.token.clone().unwrap().as_str().to_owned();
    site.variables.insert("FLOTILLA_TOKEN", admin.clone());
    site.succeed(&restore);
    assert_eq!(site.succeed("user list"), "admin: admin");
    let mut redis = site.redis();
    redis.run(&format!("AUTH {admin}"));
    redis.run("FLUSHALL");
    let (code, _, warnings) = site.run(&format!("{restore} --users"));
    assert!(code == 0 && warnings.contains("\"admin\" exists"), "{warnings}");
    assert_eq!(site.succeed("user list"), users);

    redis.run(&format!("AUTH shop {shop}"));
    assert_eq!(redis.run("GET shop/1"), Value::Bulk("v".into()));
    site.variables.insert("FLOTILLA_TOKEN", shop);
    site.fail("put shop/1 w", "permission denied");
    site.variables.insert("FLOTILLA_TOKEN", old_admin);
    site.fail("get shop/1", "token");
}

//! The units of systemd. No service manager runs them here.

use crate::names::with_names;
use crate::{DEPLOY, Machines, read};
use std::fs;
use std::path::Path;

const CONTINUOUS_BACKUP: &str = "backup/flotilla-continuous-backup.service";

#[test]
#[ignore = "needs root, iproute2 and systemd-analyze"]
fn systemd_accepts_all_units_without_a_warning() {
    let machines = Machines::create(1);
    machines.set_hosts("");
    fs::create_dir(machines.directory(0)).expect("created");
    let others = [
        "backup/flotilla-standby.service",
        "backup/flotilla-backup.service",
        "backup/flotilla-backup.timer",
    ];
    for unit in ["debian/flotilla.service", CONTINUOUS_BACKUP].into_iter().chain(others) {
        let file = Path::new(DEPLOY).join(unit);
        let text = read(&file).replace("/usr/bin/flotilla", &machines.binary.to_string_lossy());
        let name = file.file_name().expect("a file");
        fs::write(machines.directory(0).join(name), text).expect("written");
    }
    assert_eq!(machines.output(0, "systemd-analyze verify --man=no ./flotilla*"), "");
}

#[test]
#[ignore = "needs root, iproute2 and redis-tools"]
fn node_of_the_package_serves_redis_and_the_backup_unit_saves_it() {
    let mut machines = Machines::create(1);
    machines.set_hosts("");
    let settings = read(&Path::new(DEPLOY).join("debian/flotilla.toml"));
    fs::write(machines.folder.path().join("flotilla.toml"), settings).expect("written");
    machines.start(0, "flotilla serve --data-dir data --config ../flotilla.toml", "has created");
    machines.repeat(0, "redis-cli -p 26379 sentinel get-master-addr-by-name mymaster", "6379");
    machines.repeat(0, "redis-cli -u redis://127.0.0.1:6379 set k v", "OK");

    let unit = read(&Path::new(DEPLOY).join(CONTINUOUS_BACKUP)).replace("/var/lib/", "");
    let value = |key| unit.lines().find_map(|line| line.strip_prefix(key)).expect("a line");
    let script = format!("{}\nexec {}", value("Environment="), value("ExecStart=/usr/bin/"));
    fs::write(machines.directory(0).join("backup"), script).expect("written");
    let (process, _) = machines.run(0, &with_names("sh backup"));
    machines.processes.push(process);
    machines.repeat(0, "flotilla restore flotilla-archive --dry-run --json", r#""keys":1"#);
}

//! A file system that cannot sync directories.

use super::{binary, compile_library, exit_code, spec, start, start_ready};
use flotilla_local_cluster::flotilla_command;

const CAUSE: &str = "cannot sync directories";

#[test]
fn node_and_backups_name_the_file_system_as_the_cause() {
    let dir = tempfile::tempdir().expect("a directory");
    let library = compile_library("directory_sync", dir.path());
    let node = spec("n1", dir.path(), None);
    let mut refused = node.clone();
    refused.environment.push(("LD_PRELOAD".into(), library.clone().into()));
    let assert_refused = || {
        std::fs::write(&node.output, "").expect("written");
        assert_eq!(exit_code(&mut start(&refused)), Some(1));
        let output = node.output_tail();
        assert!(output.contains(CAUSE) && !output.contains("damage"), "{output}");
    };
    assert_refused();
    assert_eq!(node.data_dir.read_dir().expect("a directory").count(), 0);

    let mut process = start_ready(&node);
    for line in ["backup file", "backup --follow archive"] {
        let mut command = flotilla_command(&binary());
        command.args(line.split(' ')).current_dir(&dir).env("LD_PRELOAD", &library);
        command.env("FLOTILLA_ENDPOINT", node.endpoint().to_string());
        let output = command.output().expect("the binary runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(CAUSE), "{line}: {error}");
    }
    assert!(process.stop());
    assert_refused();
}

//! What a test needs of the machine.

use std::io::Write;
use std::os::unix::fs::MetadataExt;

/// Whether a test can run on this machine. In CI it must; elsewhere it is skipped, with a message.
pub(crate) fn can_run(requirement: &str, is_met: bool) -> bool {
    if !is_met {
        assert!(std::env::var_os("CI").is_none(), "this test needs {requirement}");
        // Not captured, unlike the output of `eprintln`.
        writeln!(std::io::stderr(), "skipped: this test needs {requirement}")
            .expect("stderr is open");
    }
    is_met
}

/// Network namespaces and loop devices need root and some programs.
pub(crate) fn has_root_and(programs: &[(&str, &str)]) -> bool {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed =
        |program: &str| std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    can_run("root", is_root)
        && programs.iter().all(|(program, package)| {
            can_run(&format!("{program}: apt-get install {package}"), is_installed(program))
        })
}

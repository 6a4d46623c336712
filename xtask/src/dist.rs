//! Builds what is released: a static binary, an archive with manuals and completions, a Debian
//! package, a container image, and checksums.
//!
//! It needs Rust, a C compiler and binutils, on Debian or Ubuntu. It builds for the architecture of
//! this machine, x86-64 or 64-bit Arm, because it runs the binary. The result is in
//! `target/dist-files`.

#![expect(clippy::disallowed_methods, reason = "it writes files")]

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// In `deploy/debian`, and where the package has them.
const PACKAGE_FILES: [(&str, &str); 4] = [
    ("flotilla.service", "usr/lib/systemd/system/flotilla.service"),
    ("flotilla.sysusers", "usr/lib/sysusers.d/flotilla.conf"),
    ("flotilla.needrestart", "etc/needrestart/conf.d/flotilla.conf"),
    ("flotilla.toml", "etc/flotilla/flotilla.toml"),
];
const LICENSES: &str = "LICENSES";
const SCRIPTS: [&str; 4] = ["conffiles", "postinst", "prerm", "postrm"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/flotilla"),
    ("zsh", "usr/share/zsh/vendor-completions/_flotilla"),
    ("fish", "usr/share/fish/vendor_completions.d/flotilla.fish"),
];

/// The packages have only the first: the others would hide the programs of a Redis beside them.
const NAMES_IN_IMAGE: [&str; 5] =
    ["flotilla", "redis-server", "redis-cli", "valkey-server", "valkey-cli"];
const SECOND_NS: u64 = 1_000_000_000;

/// Unlike the bundle in `/etc`, it lacks the private authorities of the machine that builds.
const PUBLIC_AUTHORITIES: &str = "/usr/share/ca-certificates/mozilla";

pub(crate) fn run() -> Result<()> {
    let root = workspace()?;
    let target = host_target()?;
    let binary = crate::pgo::build(&root.join("target/pgo"), |flags| build(root, &target, flags))?;
    let version = version_of(&binary)?;
    let files = root.join("target/dist-files");
    let _ = fs::remove_dir_all(&files);
    fs::create_dir_all(&files)?;
    fs::write(files.join(LICENSES), licenses(root, &target)?)?;
    let symbols = format!("flotilla-{version}-{target}.debug");
    run_in(
        &files,
        Command::new("objcopy")
            .args(["--only-keep-debug", "--compress-debug-sections"])
            .arg(&binary)
            .arg(&symbols),
    )?;
    let archive = archive(root, &binary, &files, &format!("flotilla-{version}-{target}"))?;
    // Debian sorts a version with a tilde before its release.
    let package = package(root, &binary, &files, &version.replace('-', "~"))?;
    let image = image(&binary, &files, &version)?;
    let sums = output(
        Command::new("sha256sum").args([&archive, &package, &image, &symbols]).current_dir(&files),
    )?;
    fs::write(files.join("SHA256SUMS"), format!("{sums}\n"))?;
    println!("{sums}\nin {}", files.display());
    Ok(())
}

/// Builds only the image, from an existing binary.
pub(crate) fn run_image(arguments: &[String]) -> Result<()> {
    let [binary, output] = arguments else { bail!("usage: cargo xtask image BINARY FILE.tar") };
    let binary = fs::canonicalize(binary).with_context(|| format!("opening {binary}"))?;
    let version = version_of(&binary)?;
    let root = workspace()?;
    let files = root.join("target/image-files");
    let _ = fs::remove_dir_all(&files);
    fs::create_dir_all(&files)?;
    fs::write(files.join(LICENSES), licenses(root, &host_target()?)?)?;
    let image = image(&binary, &files, &version)?;
    fs::copy(files.join(image), output).with_context(|| format!("writing {output}"))?;
    Ok(fs::remove_dir_all(files)?)
}

fn workspace() -> Result<&'static Path> {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask is in the workspace")
}

fn host_target() -> Result<String> {
    output(Command::new("rustc").args(["--print", "host-tuple"]))
}

fn version_of(binary: &Path) -> Result<String> {
    let text = output(Command::new(binary).arg("--version"))?;
    Ok(text.rsplit(' ').next().context("a version")?.to_owned())
}

fn build(root: &Path, target: &str, flags: &[String]) -> Result<PathBuf> {
    // With --target, the flags do not apply to procedural macros, which cannot be static.
    let flags = [&["-Ctarget-feature=+crt-static".to_owned()], flags].concat().join("\x1f");
    let arguments = ["build", "--profile", "dist", "--package", "flotilla", "--target", target];
    run_in(root, Command::new("cargo").args(arguments).env("CARGO_ENCODED_RUSTFLAGS", flags))?;
    let binary = root.join("target").join(target).join("dist/flotilla");
    ensure!(libraries_of(&binary)?.is_empty(), "{} is not static", binary.display());
    Ok(binary)
}

/// The license texts of everything in the binary: Flotilla, its crates and glibc.
fn licenses(root: &Path, target: &str) -> Result<String> {
    let cargo = |arguments: &str| {
        output(Command::new("cargo").args(arguments.split(' ')).current_dir(root))
    };
    let used = cargo("tree --package flotilla --edges normal --prefix none")?;
    let metadata: Value = serde_json::from_str(&cargo(&format!(
        "metadata --format-version 1 --filter-platform {target}"
    ))?)?;
    let mut text = fs::read_to_string(root.join("LICENSE"))?;
    for package in metadata["packages"].as_array().context("a list of packages")? {
        let [name, version, license, manifest] = ["name", "version", "license", "manifest_path"]
            .map(|field| package[field].as_str().unwrap_or_default());
        if !used.contains(&format!("\n{name} v{version}")) {
            continue;
        }
        text += &format!("\n==== {name} {version}: {license} ====\n");
        let top: Vec<_> = fs::read_dir(Path::new(manifest).with_file_name(""))?.flatten().collect();
        // A bundled C library has its license in its own directory.
        let below = top.iter().flat_map(|entry| fs::read_dir(entry.path())).flatten().flatten();
        let below: Vec<_> = below.collect();
        for entry in top.iter().chain(&below) {
            let file = entry.file_name().to_string_lossy().to_uppercase();
            if entry.path().is_file()
                && ["LICEN", "COPYING", "NOTICE"].iter().any(|start| file.starts_with(start))
            {
                text += &String::from_utf8_lossy(&fs::read(entry.path())?);
            }
        }
    }
    Ok(text
        + "\n==== glibc: LGPL-2.1-or-later ====\n"
        + &fs::read_to_string("/usr/share/common-licenses/LGPL-2.1")?)
}

fn archive(root: &Path, binary: &Path, files: &Path, name: &str) -> Result<String> {
    let directory = files.join(name);
    fs::create_dir_all(directory.join("man"))?;
    strip(binary, &directory.join("flotilla"))?;
    fs::copy(files.join(LICENSES), directory.join(LICENSES))?;
    // With everything that the README links to.
    let texts = [
        "LICENSE",
        "README.md",
        "CHANGELOG.md",
        "ARCHITECTURE.md",
        "SECURITY.md",
        "config",
        "deploy",
        "docs",
    ];
    run_in(root, Command::new("cp").arg("-r").args(texts).arg(&directory))?;
    run_in(root, Command::new(binary).args(["help", "--man-dir"]).arg(directory.join("man")))?;
    let archive = format!("{name}.tar.gz");
    run_in(
        files,
        Command::new("tar").args(["--owner=0", "--group=0", "--sort=name", "-czf", &archive, name]),
    )?;
    fs::remove_dir_all(directory)?;
    Ok(archive)
}

fn package(root: &Path, binary: &Path, files: &Path, version: &str) -> Result<String> {
    let sources = root.join("deploy/debian");
    let directory = files.join("package");
    let place = |file: &str| -> Result<PathBuf> {
        let path = directory.join(file);
        fs::create_dir_all(path.parent().context("a directory")?)?;
        Ok(path)
    };
    strip(binary, &place("usr/bin/flotilla")?)?;
    fs::copy(files.join(LICENSES), place("usr/share/doc/flotilla/copyright")?)?;
    for (source, file) in PACKAGE_FILES {
        fs::copy(sources.join(source), place(file)?).with_context(|| source.to_owned())?;
    }
    for (shell, file) in COMPLETIONS {
        fs::write(place(file)?, output(Command::new(binary).args(["completions", shell]))?)?;
    }
    let manuals = place("usr/share/man/man1/flotilla.1")?;
    run_in(
        root,
        Command::new(binary)
            .args(["help", "--man-dir"])
            .arg(manuals.parent().context("a directory")?),
    )?;
    for script in SCRIPTS {
        fs::copy(sources.join(script), place(&format!("DEBIAN/{script}"))?)
            .with_context(|| script.to_owned())?;
    }
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let control = fs::read_to_string(sources.join("control"))?;
    fs::write(
        place("DEBIAN/control")?,
        control
            .replace("VERSION", version)
            .replace("ARCHITECTURE", &architecture)
            .replace("MAINTAINER", &maintainer()),
    )?;
    let package = format!("flotilla_{version}_{architecture}.deb");
    // The modes must not depend on the umask.
    run_in(files, Command::new("chmod").args(["-R", "go=u,go-w", "package"]))?;
    run_in(
        files,
        Command::new("dpkg-deb").args(["--build", "--root-owner-group", "package", &package]),
    )?;
    fs::remove_dir_all(directory)?;
    Ok(package)
}

/// From Debian's usual variables. The project has no address of its own.
fn maintainer() -> String {
    let name = std::env::var_os("DEBFULLNAME").unwrap_or_else(|| "Flotilla".into());
    match std::env::var_os("DEBEMAIL") {
        Some(email) => format!("{} <{}>", name.display(), email.display()),
        None => name.display().to_string(),
    }
}

/// An image without a distribution, as an OCI archive for `podman load` and `docker load`.
fn image(binary: &Path, files: &Path, version: &str) -> Result<String> {
    let (directory, root) = (files.join("image"), files.join("image-root"));
    let blobs = directory.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    for directory in ["data", "tmp", "run/flotilla", "usr/local/bin", "var/lib/flotilla"] {
        fs::create_dir_all(root.join(directory))?;
    }
    strip(binary, &root.join("flotilla"))?;
    for name in NAMES_IN_IMAGE {
        symlink("/flotilla", root.join("usr/local/bin").join(name))?;
    }
    fs::copy(files.join(LICENSES), root.join(LICENSES))?;
    copy_libraries(binary, &root)?;
    copy_authorities(&root)?;
    // Any user of `--user` can run it. New volumes get the owner and the mode of the directory.
    run_in(&root, Command::new("chmod").args(["-R", "go=u,go-w", "."]))?;
    run_in(&root, Command::new("chmod").args(["1777", "data", "tmp", "var/lib/flotilla"]))?;
    let owned = [
        "--owner=65532",
        "--group=65532",
        "--sort=name",
        "--mtime=@0",
        "-cf",
        "layer",
        "-C",
        "image-root",
        ".",
    ];
    run_in(files, Command::new("tar").args(owned))?;
    let blob = |content: &Path| -> Result<(String, u64)> {
        let sum = output(Command::new("sha256sum").arg(content))?;
        let sum = sum.split(' ').next().context("a checksum")?.to_owned();
        let bytes = fs::metadata(content)?.len();
        fs::rename(content, blobs.join(&sum))?;
        Ok((sum, bytes))
    };
    let json_blob = |content: Value| {
        fs::write(files.join("blob"), content.to_string())?;
        blob(&files.join("blob"))
    };
    let (layer, layer_bytes) = blob(&files.join("layer"))?;
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let (config, config_bytes) = json_blob(json!({
        "architecture": architecture,
        "os": "linux",
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{layer}")] },
        "config": {
            "User": "65532:65532",
            "Entrypoint": ["/flotilla"],
            "Cmd": ["serve"],
            "Env": [
                "FLOTILLA_REDIS_DIR=/data",
                "FLOTILLA_DATA_DIR=/var/lib/flotilla",
                "FLOTILLA_HTTP_ADDR=0.0.0.0:7070",
                "FLOTILLA_PEER_ADDR=0.0.0.0:7071",
            ],
            "Volumes": { "/data": {}, "/var/lib/flotilla": {} },
            // Some CI services wait for each exposed port, so only this one is.
            "ExposedPorts": { "6379/tcp": {} },
            "Healthcheck": {
                "Test": ["CMD", "/flotilla", "health-check"],
                "Interval": 5 * SECOND_NS,
                "Timeout": 5 * SECOND_NS,
                "Retries": 3,
                // A start can convert or verify all data.
                "StartPeriod": 3600 * SECOND_NS,
                "StartInterval": SECOND_NS,
            },
        },
    }))?;
    let descriptor = |kind: &str, sum: &str, bytes: u64| {
        json!({
            "mediaType": format!("application/vnd.oci.image.{kind}"),
            "digest": format!("sha256:{sum}"),
            "size": bytes,
        })
    };
    let (manifest, manifest_bytes) = json_blob(json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", &config, config_bytes),
        "layers": [descriptor("layer.v1.tar", &layer, layer_bytes)],
    }))?;
    let mut manifest = descriptor("manifest.v1+json", &manifest, manifest_bytes);
    manifest["annotations"] = json!({
        "org.opencontainers.image.ref.name": format!("flotilla:{version}"),
        "io.containerd.image.name": format!("docker.io/library/flotilla:{version}"),
    });
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    fs::write(directory.join("index.json"), index.to_string())?;
    fs::write(directory.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    // Docker reads `index.json` only if it uses the image store of containerd.
    let for_docker = json!([{
        "Config": format!("blobs/sha256/{config}"),
        "RepoTags": [format!("flotilla:{version}")],
        "Layers": [format!("blobs/sha256/{layer}")],
    }]);
    fs::write(directory.join("manifest.json"), for_docker.to_string())?;
    let image = format!("flotilla-{version}-image.tar");
    run_in(files, Command::new("tar").args(["--sort=name", "-cf", &image, "-C", "image", "."]))?;
    fs::remove_dir_all(directory)?;
    fs::remove_dir_all(root)?;
    Ok(image)
}

/// For a static binary, the text and the exit code of `ldd` depend on the architecture.
fn libraries_of(binary: &Path) -> Result<Vec<String>> {
    let listed = String::from_utf8(Command::new("ldd").arg(binary).output()?.stdout)?;
    Ok(listed.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect())
}

/// The static binary of a release needs none.
fn copy_libraries(binary: &Path, root: &Path) -> Result<()> {
    for library in libraries_of(binary)? {
        run_in(root, Command::new("cp").args(["--dereference", "--parents", &library, "."]))?;
    }
    Ok(())
}

/// Commands need them to verify public servers, such as S3.
fn copy_authorities(root: &Path) -> Result<()> {
    let entries = fs::read_dir(PUBLIC_AUTHORITIES)
        .with_context(|| format!("reading {PUBLIC_AUTHORITIES}: install ca-certificates"))?;
    let mut certificates = Vec::new();
    for entry in entries {
        certificates.push(fs::read_to_string(entry?.path())?);
    }
    certificates.sort();
    fs::create_dir_all(root.join("etc/ssl/certs"))?;
    fs::write(root.join("etc/ssl/certs/ca-certificates.crt"), certificates.join("\n"))?;
    fs::copy("/usr/share/doc/ca-certificates/copyright", root.join("etc/ssl/copyright"))?;
    Ok(())
}

/// The debug symbols make up most of the binary.
fn strip(binary: &Path, to: &Path) -> Result<()> {
    run_in(Path::new("."), Command::new("strip").arg("-o").arg(to).arg(binary))
}

fn run_in(directory: &Path, command: &mut Command) -> Result<()> {
    let status =
        command.current_dir(directory).status().with_context(|| format!("running {command:?}"))?;
    if status.success() { Ok(()) } else { bail!("{command:?} failed") }
}

pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}

//! Keys that exist before a run.

use crate::check::values::{Expected, ExpectedKeys};
use crate::report::Report;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_transfer::import::{Deliveries, Import, ImportPlan, Put};
use flotilla_transfer::scan::{Scan, ScanRequest};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const PREFIX: &str = "key/";
/// Keys that are read from every node afterwards.
const SAMPLE: u64 = 2_000;

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number:010}").into_bytes()
}

fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut value = number.to_string().into_bytes();
    value.resize(bytes, b'v');
    value
}

pub async fn write(
    cluster: &Cluster,
    keys: u64,
    value_bytes: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let endpoints = (0..cluster.size()).map(|node| cluster.endpoint(node)).collect();
    let mut import = Import::new(
        ImportPlan {
            endpoints,
            authorities: None,
            timeout: TIMEOUT,
            lanes: 8,
            retry_for: TIMEOUT,
            only_absent: false,
            deliveries: Deliveries::default(),
        },
        0,
    );
    for number in 0..keys {
        let put = Put {
            offset: number,
            line: number + 1,
            key: key(number),
            value: value(number, value_bytes),
            ..Put::default()
        };
        import.put(put, number + 1).await.context("writing the ballast")?;
    }
    import.finish().await.context("writing the ballast")?;
    report.figure("time to write the ballast, s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Reads all keys with one scan.
pub async fn verify(cluster: &Cluster, keys: u64, value_bytes: usize) -> anyhow::Result<String> {
    let mut scan = Scan::new(
        cluster.client(),
        ScanRequest { prefix: PREFIX.into(), ..ScanRequest::default() },
        TIMEOUT,
    );
    for number in 0..keys {
        let found = scan.next().await?.map(|item| (item.key, item.value));
        ensure!(
            found == Some((key(number), Some(value(number, value_bytes)))),
            "{} is missing or wrong",
            key(number).escape_ascii()
        );
    }
    ensure!(scan.next().await?.is_none(), "the scan has more than {keys} keys");
    Ok(format!("all {keys} keys have their values"))
}

/// Some of the keys, evenly spread.
pub fn sample(keys: u64, value_bytes: usize) -> ExpectedKeys {
    let expected = |number| (key(number), Expected::value(&value(number, value_bytes)));
    (0..keys).step_by(keys.div_ceil(SAMPLE).max(1) as usize).map(expected).collect()
}

//! Fills each store with the same documents, and then updates and deletes some.

use super::corpus::{Corpus, Document};
use super::sqlite::{self, Sqlite};
use crate::options::Options;
use crate::programs::output;
use crate::report::Report;
use crate::scenario::search::indexer;
use crate::scenario::search::requests::{call, load};
use crate::servers::{Servers, wait_idle};
use anyhow::Context;
use flotilla_client::encode_command;
use flotilla_load::process_cpu::{processor_time_between, processor_times, resident_bytes};
use flotilla_local_cluster::cluster::Cluster;
use std::collections::BTreeSet;
use std::path::Path;

/// Only the steady writer sets `visits`, and no query reads it.
const SCHEMA: &str = "SCHEMA name TEXT SORTABLE title TEXT body TEXT section TAG SORTABLE \
                      priority TAG SORTABLE size NUMERIC SORTABLE place GEO \
                      visits NUMERIC";
const LOAD_FIGURE: &str = "CPU per written and indexed document, µs";

pub(super) fn key(number: u64) -> String {
    format!("text:{number}")
}

/// Returns the CPU time for a new document in microseconds.
pub(super) async fn fill_flotilla(
    corpus: &Corpus,
    cluster: &Cluster,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<f64> {
    let addresses = cluster.redis_addresses();
    let processes = cluster.process_ids().into_iter().collect();
    let set = |document: Document| command(&["HSET", &key(document.number)], &document);
    let catch_up = async |documents| {
        indexer::catch_up(cluster, documents, options.settle_time_max).await.map(drop)
    };
    call(addresses[0], &format!("FT.CREATE texts ON HASH PREFIX 1 text: {SCHEMA}")).await?;
    catch_up(0).await?;
    let insert = async {
        load(&addresses, 0..corpus.documents(), |number| set(corpus.document(number))).await?;
        catch_up(corpus.documents()).await
    };
    let cpu_us = cpu_us_per_document(corpus, &processes, insert).await?;
    report.figure(LOAD_FIGURE, cpu_us.round());

    load(&addresses, 0..corpus.updates(), |update| set(corpus.updated(update))).await?;
    let delete = |delete| encode_command(&["DEL", &key(Corpus::deleted_number(delete))]);
    load(&addresses, 0..corpus.deletes(), delete).await?;
    let documents = corpus.documents() - corpus.deletes();
    catch_up(documents).await?;
    wait_idle(&processes).await;
    let view = cluster.operator().view().await?;
    report.figure("shards", view.shards.len());
    let index = view.indexes.first().context("the status has no index")?;
    report.figure("bytes of the index per document", index.bytes / documents);
    report.figure("data directory of a node, MiB", disk_mib(&cluster.spec(0).data_dir)?);
    Ok(cpu_us)
}

/// Returns the CPU time for a new document in microseconds.
pub(super) async fn fill_redisearch(
    corpus: &Corpus,
    server: &Servers,
    report: &mut Report,
) -> anyhow::Result<f64> {
    let addresses = &server.addresses;
    let processes = server.process_ids();
    let add = |document: Document| {
        command(&["FT.ADD", "texts", &key(document.number), "1", "REPLACE", "FIELDS"], &document)
    };
    call(addresses[0], &format!("FT.CREATE texts {SCHEMA}")).await?;
    let insert = load(addresses, 0..corpus.documents(), |number| add(corpus.document(number)));
    let cpu_us = cpu_us_per_document(corpus, &processes, insert).await?;
    report.figure(LOAD_FIGURE, cpu_us.round());

    load(addresses, 0..corpus.updates(), |update| add(corpus.updated(update))).await?;
    let delete =
        |delete| encode_command(&["FT.DEL", "texts", &key(Corpus::deleted_number(delete)), "DD"]);
    load(addresses, 0..corpus.deletes(), delete).await?;
    wait_idle(&processes).await;
    report
        .figure("memory, MiB", processes.into_iter().filter_map(resident_bytes).sum::<u64>() >> 20);
    Ok(cpu_us)
}

pub(super) async fn fill_sqlite(
    corpus: &Corpus,
    file: &Path,
    report: &mut Report,
) -> anyhow::Result<Sqlite> {
    let mut shell = Sqlite::start(file)?;
    let processes = BTreeSet::from([shell.process_id()]);
    let insert = async {
        shell.write(corpus.documents(), |number| sqlite::replace(&corpus.document(number)))
    };
    report.figure(LOAD_FIGURE, cpu_us_per_document(corpus, &processes, insert).await?.round());

    shell.write(corpus.updates(), |update| sqlite::replace(&corpus.updated(update)))?;
    shell.write(corpus.deletes(), |delete| sqlite::delete(Corpus::deleted_number(delete)))?;
    shell.run("ANALYZE; PRAGMA wal_checkpoint(TRUNCATE);")?;
    report.figure("file, MiB", disk_mib(file)?);
    Ok(shell)
}

/// Includes the work that the load leaves behind, such as merges.
async fn cpu_us_per_document(
    corpus: &Corpus,
    processes: &BTreeSet<u32>,
    load: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<f64> {
    let before = processor_times(processes);
    load.await?;
    wait_idle(processes).await;
    let time = processor_time_between(&before, &processor_times(processes));
    Ok(time.context("a server has ended")?.as_secs_f64() * 1e6 / corpus.documents() as f64)
}

fn command(start: &[&str], document: &Document) -> Vec<u8> {
    let size = document.size.to_string();
    let place = format!("{},{}", document.place.longitude, document.place.latitude);
    let fields = [
        ["name", &document.name],
        ["title", document.title],
        ["body", document.body],
        ["section", document.section],
        ["priority", document.priority],
        ["size", &size],
        ["place", &place],
    ];
    encode_command(&[start, fields.as_flattened()].concat())
}

fn disk_mib(path: &Path) -> anyhow::Result<u64> {
    let text = output("du", &["-sm", &path.to_string_lossy()])?;
    Ok(text.split('\t').next().unwrap_or_default().parse()?)
}

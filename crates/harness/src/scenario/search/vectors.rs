//! The CPU time of an exact search for the nearest vectors, against that of Faiss' flat index.
//! There is one query at a time, after a tenth of the keys have been replaced, and some deleted.

use super::requests::{call, found_numbers, load};
use super::{indexer, kvrocks};
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::servers::{Servers, wait_idle};
use crate::workload::app::App;
use anyhow::{Context, ensure};
use flotilla_client::encode_command;
use flotilla_load::process_cpu::thread_times;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_types::Rng;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const DIMENSIONS: usize = 384;
const NEAREST: usize = 10;
const WARM_UP_SEARCHES: usize = 3;
/// The percentage of the keys that pass, and the most CPU time over that of Faiss without a filter.
const FILTERS: [(u64, f64); 3] = [(100, 0.65), (50, 1.2), (3, 1.0)];
/// With less memory, the codes do not fit into the cache, and all searches have the second limit.
const CACHED_MIB_MIN: u64 = 2_048;
const UNCACHED_RATIO_MAX: f64 = 2.5;
/// A sum of `f32` may swap two vectors whose distances differ by less than this share.
const DISTANCE_TOLERANCE: f64 = 1e-5;

type Vector = [f32; DIMENSIONS];

struct Form {
    name: &'static str,
    /// The part of `FT.CREATE` between the name of the index and the type of its field.
    definition: &'static str,
    write: fn(u64, &Vector) -> Vec<u8>,
}

const FORMS: &[Form] = &[
    Form {
        name: "hashes",
        definition: "ON HASH PREFIX 1 item: SCHEMA p NUMERIC v",
        write: |number, vector| set_hash(number, &float32_bytes(vector)),
    },
    Form {
        name: "documents",
        definition: "ON JSON PREFIX 1 item: SCHEMA $.p AS p NUMERIC $.v AS v",
        write: |number, vector| {
            let text = format!(r#"{{"p":{},"v":{vector:?}}}"#, number % 100);
            encode_command(&["JSON.SET", &key(number), "$", &text])
        },
    },
];

struct Benchmark {
    vectors: Vec<Vector>,
    queries: Vec<Vector>,
}

struct Searches {
    /// Of the keys that pass the filter.
    percent: u64,
    /// For each query, the numbers of the vectors that it found.
    found: Vec<Vec<u64>>,
    /// The mean for one search.
    cpu_ms: f64,
    wall_ms: Summary,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let has_kvrocks = kvrocks::is_selected(options)?;
    let forms = options.select(FORMS, |form| form.name)?;
    ensure!(options.keys >= NEAREST as u64, "--keys must be at least {NEAREST}");
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    let faiss_ms = if options.no_faiss { None } else { Some(measure_faiss(context).await?) };
    if let Some(faiss_ms) = faiss_ms {
        report.figure("Faiss: CPU per search, ms", format!("{faiss_ms:.3}"));
    }

    let mut rng = Rng::new(options.seed);
    let mut random = || -> Vector { std::array::from_fn(|_| rng.unit() as f32) };
    let vectors = (0..options.keys).map(|_| random()).collect();
    let queries = (0..options.rounds).map(|_| random()).collect();
    let benchmark = Benchmark { vectors, queries };
    for form in forms {
        log(format!("loading {}", form.name));
        let mut cluster = start(&context.subdirectory(form.name)?).await?;
        let mut part = Report::default();
        let result = benchmark.measure(context, &cluster, form, faiss_ms, &mut part).await;
        part.case("results", result);
        part.add_faults(cluster.stop());
        report.add_part(form.name, part);
    }
    if has_kvrocks {
        log("loading Kvrocks");
        let mut part = Report::default();
        let result = benchmark.measure_kvrocks(context, &mut part).await;
        part.case("results", result);
        report.add_build(kvrocks::NAME, part);
    }
    Ok(())
}

/// Returns the CPU time of one search in milliseconds.
async fn measure_faiss(context: &RunContext) -> anyhow::Result<f64> {
    let options = &context.options;
    let line =
        format!("search/faiss_flat.py {} {DIMENSIONS} {NEAREST} {}", options.keys, options.rounds);
    let run = async { App::start(context, &line, &[])?.finish(options.settle_time_max).await };
    let advice = "running Faiss: run `crates/harness/apps/install --faiss`, or pass --no-faiss";
    let output = run.await.context(advice)?;
    output.parse().with_context(|| format!("expected a time from Faiss, got {output:?}"))
}

async fn start(context: &RunContext) -> anyhow::Result<Cluster> {
    let mut specs = context.redis_specs()?;
    for spec in &mut specs {
        spec.flags.push(format!("--memory-bytes={}MiB", context.options.memory_mib).into());
    }
    Cluster::start(&context.binary, specs).await
}

impl Benchmark {
    async fn measure(
        &self,
        context: &RunContext,
        cluster: &Cluster,
        form: &Form,
        faiss_ms: Option<f64>,
        report: &mut Report,
    ) -> anyhow::Result<String> {
        let options = &context.options;
        let addresses = cluster.redis_addresses();
        let field = format!("VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2");
        call(addresses[0], &format!("FT.CREATE items {} {field}", form.definition)).await?;
        // Each tenth key first has another vector, and as many further keys are deleted again.
        let (keys, changed) = (options.keys, options.keys / 10);
        let write =
            |number, vector: u64| (form.write)(number, &self.vectors[(vector % keys) as usize]);
        let first = |number| write(number, number + u64::from(number % 10 == 0));
        load(&addresses, 0..keys + changed, first).await?;
        indexer::catch_up(cluster, keys + changed, options.settle_time_max).await?;
        load(&addresses, 0..keys.div_ceil(10), |tenth| write(10 * tenth, 10 * tenth)).await?;
        load(&addresses, keys..keys + changed, |number| encode_command(&["DEL", &key(number)]))
            .await?;
        indexer::catch_up(cluster, keys, options.settle_time_max).await?;
        report.figure("shards", cluster.operator().view().await?.shards.len());

        let processes = cluster.process_ids().into_iter().collect();
        for (percent, cached_max) in FILTERS {
            let searches = self.search(addresses[0], &processes, percent, float32_bytes).await?;
            self.check(&searches)?;
            searches.report(report);
            let is_cached = options.memory_mib >= CACHED_MIB_MIN;
            let ratio_max = if is_cached { cached_max } else { UNCACHED_RATIO_MAX };
            if let Some(faiss_ms) = faiss_ms {
                let name = format!("{percent} % pass: CPU time over Faiss'");
                report.ratio(&name, searches.cpu_ms / faiss_ms, ..=ratio_max);
            }
        }
        Ok(format!("all {} exact", FILTERS.len() * self.queries.len()))
    }

    /// Its only index is an approximate one of `f64`, and slow to build. So it gets only the
    /// vectors that it loads within `--duration`.
    async fn measure_kvrocks(
        &self,
        context: &RunContext,
        report: &mut Report,
    ) -> anyhow::Result<String> {
        let server = Servers::kvrocks_without_syncs(&context.directory).await?;
        let address = server.addresses[0];
        let field = format!("VECTOR HNSW 6 TYPE FLOAT64 DIM {DIMENSIONS} DISTANCE_METRIC L2");
        call(address, &format!("FT.CREATE items ON HASH PREFIX 1 item: SCHEMA v {field}")).await?;
        let mut client = RedisClient::new(address);
        let began = Instant::now();
        let mut loaded = 0;
        while loaded < self.vectors.len() && began.elapsed() < context.options.duration {
            let bytes = float64_bytes(&self.vectors[loaded]);
            client.pipeline(&[set_hash(loaded as u64, &bytes)]).await?;
            loaded += 1;
        }
        report.figure("vectors in HNSW", format!("{loaded}, loaded in {:.1?}", began.elapsed()));
        let searches = self.search(address, &server.process_ids(), 100, float64_bytes).await?;
        searches.report(report);
        let mut hits = 0;
        for (query, found) in self.queries.iter().zip(&searches.found) {
            let nearest = nearest(&self.vectors[..loaded], 100, query);
            hits += nearest.iter().filter(|number| found.contains(number)).count();
        }
        Ok(format!("{hits} of the {} nearest", NEAREST * self.queries.len()))
    }

    async fn search(
        &self,
        address: SocketAddr,
        processes: &BTreeSet<u32>,
        percent: u64,
        encode: fn(&Vector) -> Vec<u8>,
    ) -> anyhow::Result<Searches> {
        let mut client = RedisClient::new(address);
        let filter = if percent == 100 { "*".to_owned() } else { format!("@p:[0 ({percent}]") };
        let knn = format!("{filter}=>[KNN {NEAREST} @v $q]");
        let mut search = async |query| {
            let bytes = encode(query);
            let words = ["FT.SEARCH", "items", &knn, "PARAMS", "2", "q"].map(str::as_bytes);
            found_numbers(&client.call(&[&words[..], &[&bytes[..]]].concat()).await?)
        };
        wait_idle(processes).await;
        for query in self.queries.iter().cycle().take(WARM_UP_SEARCHES) {
            search(query).await?;
        }
        let cpu_time = || thread_times(processes).values().sum::<Duration>();
        let before = cpu_time();
        let mut found = Vec::new();
        let mut times_ms = Vec::new();
        for query in &self.queries {
            let began = Instant::now();
            found.push(search(query).await?);
            times_ms.push(began.elapsed().as_secs_f64() * 1e3);
        }
        let cpu_ms = cpu_time().saturating_sub(before).as_secs_f64() * 1e3 / found.len() as f64;
        Ok(Searches { percent, found, cpu_ms, wall_ms: Summary::of(times_ms) })
    }

    fn check(&self, searches: &Searches) -> anyhow::Result<()> {
        for (query, found) in self.queries.iter().zip(&searches.found) {
            let expected = nearest(&self.vectors, searches.percent, query);
            let distance_of = |number: u64| {
                self.vectors.get(number as usize).map_or(f64::INFINITY, |v| distance(v, query))
            };
            let is_as_near = |(&found, &expected): (&u64, &u64)| {
                (distance_of(found) / distance_of(expected) - 1.0).abs() <= DISTANCE_TOLERANCE
            };
            let is_complete =
                found.len() == expected.len() && BTreeSet::from_iter(found).len() == found.len();
            let is_exact = is_complete && found.iter().zip(&expected).all(is_as_near);
            ensure!(is_exact, "a search found {found:?}, not {expected:?}");
        }
        Ok(())
    }
}

impl Searches {
    fn report(&self, report: &mut Report) {
        let percent = self.percent;
        report
            .figure(format!("{percent} % pass: CPU per search, ms"), format!("{:.3}", self.cpu_ms));
        report.figure(format!("{percent} % pass: time per search, ms"), self.wall_ms);
    }
}

/// The numbers of the nearest vectors, in order.
fn nearest(vectors: &[Vector], percent: u64, query: &Vector) -> Vec<u64> {
    let mut all = Vec::from_iter(vectors.iter().map(|vector| distance(vector, query)).zip(0..));
    all.retain(|(_, number)| number % 100 < percent);
    all.sort_by(|left, right| left.0.total_cmp(&right.0));
    all.into_iter().take(NEAREST).map(|(_, number)| number).collect()
}

fn distance(left: &Vector, right: &Vector) -> f64 {
    left.iter().zip(right).map(|(&a, &b)| (f64::from(a) - f64::from(b)).powi(2)).sum()
}

fn key(number: u64) -> String {
    format!("item:{number}")
}

fn set_hash(number: u64, vector: &[u8]) -> Vec<u8> {
    let (key, percent) = (key(number), (number % 100).to_string());
    encode_command(&[b"HSET", key.as_bytes(), b"p", percent.as_bytes(), b"v", vector])
}

fn float32_bytes(vector: &Vector) -> Vec<u8> {
    vector.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn float64_bytes(vector: &Vector) -> Vec<u8> {
    vector.iter().flat_map(|&number| f64::from(number).to_le_bytes()).collect()
}

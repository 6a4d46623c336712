//! The bounds of codes, and searches that rely on them, for usual and for hostile vectors.

use super::{Index, words};
use crate::testing::MemoryShard;
use crate::{
    Kind, Listing, Metric, Precision, Rows, Scale, Scan, Schema, Step, Unreadable, VectorFormat,
    Work, audit, oracle,
};
use bytes::Bytes;
use flotilla_commands::{CallLimits, MemoryStore};
use flotilla_types::index::{IndexPart, Indexes};
use flotilla_types::{Key, KeyRange, Rng, Stored, ValueType};
use std::cell::Cell;
use std::ops::Range;

const METRICS: [Metric; 3] = [Metric::L2, Metric::InnerProduct, Metric::Cosine];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Data {
    Centered,
    Positive,
    DominantNumber,
    Clusters,
    /// Over twelve powers of ten.
    Lengths,
    Identical,
    /// They differ only in their last digits.
    Shifted,
    Sparse,
    /// Also zeros, infinities, NaN, and the least and the greatest floats.
    Extremes,
}

const DATA: [Data; 9] = {
    use Data::*;
    [Centered, Positive, DominantNumber, Clusters, Lengths, Identical, Shifted, Sparse, Extremes]
};

fn format_of(precision: Precision, dimensions: usize, metric: Metric) -> VectorFormat {
    VectorFormat { precision, dimensions, metric, algorithm: "FLAT", tuning: Vec::new() }
}

fn definition(format: &VectorFormat) -> String {
    let (precision, metric) = (format.precision.name(), format.metric.name());
    let field =
        format!("HNSW 6 TYPE {precision} DIM {} DISTANCE_METRIC {metric}", format.dimensions);
    format!("SCHEMA n NUMERIC v VECTOR {field}")
}

impl Data {
    fn draw(self, format: &VectorFormat, rng: &mut Rng) -> Bytes {
        let extremes =
            [0.0, f64::NAN, f64::INFINITY, 1e-320, 1e-160, 1e-40, 2e-15, 5e14, 3e38, 1e300];
        let factor = match self {
            Data::Lengths => 10f64.powf(12.0 * rng.unit() - 6.0),
            Data::Extremes if rng.chance(1, 3) => *rng.pick(&extremes).unwrap(),
            _ => 1.0,
        };
        let mut center = Rng::new(if self == Data::Clusters { rng.below(5) } else { 0 });
        let number = |position: usize| {
            let (noise, center) = (rng.unit() + rng.unit() - 1.0, 2.0 * center.unit() - 1.0);
            let number = factor
                * match self {
                    Data::Positive => noise.abs(),
                    Data::DominantNumber if position == 1 => 500.0 + noise,
                    Data::Clusters => center + noise / 20.0,
                    Data::Identical => center,
                    Data::Shifted => 1_000.0 + noise / 100.0,
                    Data::Sparse if rng.chance(9, 10) => 0.0,
                    Data::Extremes if rng.chance(1, 4 * format.dimensions as u64) => {
                        *rng.pick(&extremes).unwrap()
                    }
                    _ => noise,
                };
            match format.precision {
                Precision::Int8 => f64::from((number * 128.0) as i8),
                Precision::UInt8 => f64::from((number * 128.0 + 128.0) as u8),
                Precision::Float16 if number.abs() > 65_504.0 => number * f64::INFINITY,
                Precision::BFloat16 if number.abs() > 3.3e38 => number * f64::INFINITY,
                _ => number,
            }
        };
        format.pack(&Vec::from_iter((0..format.dimensions).map(number))).unwrap().into()
    }
}

#[test]
fn no_bound_exceeds_its_distance() {
    let (mut rng, mut bounded) = (Rng::new(1), 0);
    for round in 0..4_000 {
        let sizes: &[usize] =
            if round % 200 == 0 { &[1_537, 32_768] } else { &[1, 2, 5, 16, 17, 100] };
        let (precision, dimensions) =
            (*rng.pick(&Precision::ALL).unwrap(), *rng.pick(sizes).unwrap());
        let format = format_of(precision, dimensions, METRICS[round % 3]);
        let data = *rng.pick(&DATA).unwrap();
        let of_query = if rng.chance(1, 4) { *rng.pick(&DATA).unwrap() } else { data };
        let packed_query = of_query.draw(&format, &mut rng);
        let query = format.decode(&packed_query).unwrap();
        let Some(probe) = format.probe(&query) else { continue };
        for packed in (0..12).map(|_| data.draw(&format, &mut rng)).chain([packed_query]) {
            let mut cell = Vec::new();
            format.write_codes(&[packed[..].into()], &mut cell);
            let [loose, tight] = [f64::NEG_INFINITY, f64::INFINITY]
                .map(|reach| probe.bounds(&[&cell], reach).unwrap()[0]);
            let (bound, distance) = (loose.max(tight), format.distance(&packed, &query));
            assert!(bound <= distance, "round {round}, {data:?}, {format:?}: {bound} > {distance}");
            bounded += usize::from(bound.is_finite());
        }
    }
    assert!(bounded > 40_000, "{bounded}");
}

/// Some keys lack their vector. After the backfill, some are changed or deleted.
fn shard_of(
    format: &VectorFormat,
    data: Data,
    keys: u64,
    scale: Scale,
    rng: &mut Rng,
) -> MemoryShard {
    let mut shard = MemoryShard { scale, ..MemoryShard::default() };
    shard.add_index(&words(&definition(format)));
    for number in 0..keys + keys / 4 {
        let key = format!("k{}", if number < keys { number } else { rng.below(keys) });
        let mut command = words(&format!("HSET {key} n {}", rng.below(100)));
        if rng.chance(9, 10) {
            command.extend(["v".into(), data.draw(format, rng)]);
        }
        let mut store = MemoryStore::new(CallLimits::default());
        store.run_words(&command);
        let is_deleted = number >= keys && rng.chance(1, 3);
        for (key, stored) in store.rows() {
            shard.write(key.clone(), (!is_deleted).then(|| stored.clone()));
        }
        if rng.chance(8, keys) {
            shard.step(Work::All);
        }
    }
    while shard.step(Work::All) {}
    assert_eq!(audit(&shard), Ok(None));
    shard
}

fn task(format: &VectorFormat, query: &str, vector: Bytes) -> crate::Task {
    let search = [
        vec![query.to_owned().into()],
        words("NOCONTENT LIMIT 0 500 DIALECT 2 PARAMS 2 v"),
        vec![vector],
    ];
    Index::new(&definition(format), Vec::new()).task(&search.concat(), Step::Scan(Scan::default()))
}

#[test]
fn searches_equal_brute_force_on_any_data() {
    let mut rng = Rng::new(2);
    for round in 0..4 * DATA.len() {
        let (precision, dimensions) =
            (*rng.pick(&Precision::ALL).unwrap(), *rng.pick(&[3, 24]).unwrap());
        let format = format_of(precision, dimensions, *rng.pick(&METRICS).unwrap());
        let (data, scale) = (DATA[round % DATA.len()], Scale(*rng.pick(&[0, 4, 6, 7]).unwrap()));
        let shard = shard_of(&format, data, 400, scale, &mut rng);
        for _ in 0..12 {
            let [vector, other] = [(); 2].map(|()| data.draw(&format, &mut rng));
            let radius =
                format.distance(&other, &format.decode(&vector).unwrap()).clamp(0.0, 1e300);
            let range = format!("@v:[VECTOR_RANGE {} $v]", radius * rng.pick(&[0.3, 1.0]).unwrap());
            let filter = *rng.pick(&["*", "*", "@n:[0 49]", "@n:[0 3]", &range]).unwrap();
            let query = match rng.below(4) {
                0 => format!("{range} @n:[0 {}]", rng.below(200)),
                _ => format!("({filter})=>[KNN {} @v $v]", rng.pick(&[1, 3, 10, 150]).unwrap()),
            };
            let compared = oracle::compare(&shard, &task(&format, &query, vector));
            assert_eq!(compared, Ok(true), "round {round}, {data:?}, {format:?}");
        }
    }
}

/// Counts the vectors that a search finds by their names, and those that it passes in order.
struct Counting<'a>(&'a MemoryShard, Cell<usize>, Cell<usize>);

impl Rows for Counting<'_> {
    fn get(&self, key: &Key) -> Result<Option<Stored>, Unreadable> {
        self.0.get(key)
    }

    fn list(&self, _: &[KeyRange], _: ValueType, _: usize) -> Result<Listing, Unreadable> {
        unreachable!("the index is complete")
    }

    fn indexes(&self) -> Indexes {
        self.0.indexes()
    }

    fn index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        self.1.update(|count| count + usize::from(name[0] == IndexPart::Vectors as u8));
        self.0.index_row(number, name)
    }

    fn scan_index(
        &self,
        number: u32,
        names: Range<&[u8]>,
        visit: crate::IndexVisitor,
    ) -> Result<(), Unreadable> {
        self.0.scan_index(number, names, &mut |name, value| {
            self.2.update(|count| count + 1);
            visit(name, value)
        })
    }
}

#[test]
fn search_reads_few_vectors_or_else_passes_each_once() {
    const KEYS: usize = 3_000;
    let mut rng = Rng::new(3);
    for (data, metric) in DATA[..6].iter().zip(METRICS.into_iter().cycle()) {
        let format = format_of(Precision::Float32, 48, metric);
        let shard = shard_of(&format, *data, KEYS as u64, Scale(0), &mut rng);
        let rows = Counting(&shard, Cell::new(0), Cell::new(0));
        let task = task(&format, "*=>[KNN 10 @v $v]", data.draw(&format, &mut rng));
        assert_eq!(oracle::run_steps(&rows, &task, true).unwrap().unwrap().hits.len(), 10);
        let (found, passed) = (rows.1.get(), rows.2.get());
        let passed_max = if *data == Data::Identical { KEYS } else { 0 };
        assert!(found < KEYS / 15 && passed <= passed_max, "{data:?}: {found} and {passed}");
    }
}

#[test]
fn nearest_of_any_number_of_vectors_in_a_document_counts() {
    let document = |number: usize| {
        let vectors = (0..number % 12).map(|other| format!("[{},{other}]", number * 7 % 25));
        format!(r#"{{"v":[{}]}}"#, Vec::from_iter(vectors).join(","))
    };
    let schema = "SCHEMA $.v[*] AS v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";
    let index = Index::of_documents(schema, &Vec::from_iter((0..26).map(document)));
    let nearest =
        |vector| index.ranked("*=>[KNN 2 @v $v]", &format!("DIALECT 2 PARAMS 2 v {vector}"));
    assert_eq!([r#""\x02\x0a""#, r#""\x07\x00""#].map(nearest), ["l w", "b i"]);
}

#[test]
fn short_types_round_floats_and_refuse_other_numbers_than_theirs() {
    let format = |name: &str| {
        let line = format!("SCHEMA v VECTOR FLAT 6 TYPE {name} DIM 2 DISTANCE_METRIC L2");
        let Kind::Vector(format) = Schema::parse(&words(&line)).unwrap().fields[0].kind.clone()
        else {
            panic!("{line}")
        };
        format
    };
    assert_eq!(format("float16").pack(&[1.0, 0.1]).unwrap(), [0x00, 0x3c, 0x66, 0x2e]);
    assert_eq!(format("bfloat16").pack(&[1.0, 0.1]).unwrap(), [0x80, 0x3f, 0xcd, 0x3d]);
    assert_eq!(format("int8").pack(&[-128.0, 127.0]).unwrap(), [0x80, 0x7f]);
    for (name, number) in [
        ("int8", 128.0),
        ("int8", 0.5),
        ("uint8", -1.0),
        ("uint8", 256.0),
        ("float16", 7e4),
        ("bfloat16", 1e39),
    ] {
        assert_eq!(format(name).pack(&[0.0, number]), None);
    }
    for name in ["float16", "bfloat16", "int8", "uint8"] {
        let format = format(name);
        let query = format.decode(&format.pack(&[1.0, 2.0]).unwrap()).unwrap();
        assert_eq!(format.distance(&format.pack(&[4.0, 6.0]).unwrap(), &query), 25.0);
    }
}

use super::ArchiveError::{Damaged, Forked, Missing};
use super::FileName::Log;
use super::*;
use crate::BlockReader;
use crate::{BackupFormat, Block, End, Phase, Progress, Sequel};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_types::{Key, Pages, Slot, Slots, Tag, Version};
use futures_util::FutureExt;
use std::time::Duration;

/// An archive whose files have one block each.
struct Rig {
    archive: Archive<MemoryFiles>,
    id: u64,
    log: FileWriter,
    last: Option<Header>,
}

fn run<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("memory never waits")
}

/// With time 0, the file has no point.
fn write(files: &MemoryFiles, writer: &mut FileWriter, backup: u64, time: u64) -> Header {
    write_rows(files, writer, backup, time, Vec::new())
}

/// The point counts the changes as its keys.
fn write_rows(
    files: &MemoryFiles,
    writer: &mut FileWriter,
    backup: u64,
    time: u64,
    changes: Vec<KeyChange>,
) -> Header {
    let keys = KeyCount { databases: changes.len() as u64, internal: 0 };
    let end = End { point: Timestamp(time), keys, positions: Vec::new() };
    let id = vec![7];
    let block = Block {
        format: BackupFormat::Continuous,
        backup,
        number: 5,
        ranges_total: 1,
        discarded: Vec::new(),
        changes,
        sequel: if time == 0 { Sequel::More { id, keys: 0 } } else { Sequel::Point { id, end } },
    };
    writer.push(block);
    let (header, bytes) = writer.finish(b"[]");
    files.create(header.name, bytes);
    header
}

fn part(after: u64, part: u64) -> FileName {
    FileName::Base { after, id: 9, part }
}

impl Rig {
    fn new(id: u64) -> Rig {
        let log = FileWriter::log(None, Duration::from_millis(10));
        Rig { archive: Archive(MemoryFiles::default()), id, log, last: None }
    }

    /// Has bases after the files 2 and 5, which serve from the files 4 and 7 on.
    fn with_bases() -> Rig {
        Rig::new(u64::MAX).points(&[10, 20]).base(30).points(&[40, 50]).base(60).points(&[70])
    }

    fn points(mut self, times: &[u64]) -> Rig {
        for time in times {
            self.last = Some(write(&self.archive.0, &mut self.log, self.id, *time));
        }
        self
    }

    /// The log gets one point while the base is written.
    fn base(self, time: u64) -> Rig {
        let mut base = FileWriter::base(&self.last.unwrap(), 9);
        write(&self.archive.0, &mut base, 9, 0);
        let mut rig = self.points(&[time]);
        rig.log.use_base(write(&rig.archive.0, &mut base, 9, time + 1).name);
        rig
    }

    fn take(&self, name: FileName) -> Bytes {
        self.archive.0.files.borrow_mut().remove(&name.to_string()).unwrap()
    }

    fn cut(&self, name: FileName, length: usize) {
        self.archive.0.create(name, self.take(name).slice(..length));
    }

    fn find(&self, time: u64) -> Result<Option<u64>, ArchiveError> {
        Ok(run(self.archive.find_point(Timestamp(time)))?.map(|point| point.file))
    }

    fn plan(&self, progress: Option<Progress>, time: u64) -> Result<Plan, ArchiveError> {
        let point = run(self.archive.find_point(Timestamp(time)))?.unwrap();
        run(self.archive.plan(progress, point))
    }

    /// The progress within a file.
    fn within(&self, plan: &Plan, at: usize) -> Progress {
        let header = run(self.archive.header(plan.files[at])).unwrap();
        Progress {
            restore: plan.restore,
            began: Timestamp(0),
            loaded: plan.files[at - 1].ordinal(),
            touched: header.name.ordinal(),
            checksum: header.checksum,
            phase: Phase::Loading,
        }
    }

    fn store(&mut self, time: u64, rows: Vec<KeyChange>) {
        self.last = Some(write_rows(&self.archive.0, &mut self.log, self.id, time, rows));
    }

    /// Also returns the rows that a cluster gets.
    fn load(&self, progress: Option<Progress>, time: u64) -> (Plan, Vec<KeyChange>) {
        let mut plan = self.plan(progress, time).unwrap();
        run(self.archive.prepare(&mut plan, drop)).unwrap();
        let mut rows = Vec::new();
        let send = async |_, _, blocks: Vec<Bytes>| {
            let mut reader = BlockReader::for_part();
            reader.push(&blocks.concat());
            while let Some((block, _)) = reader.next_block().unwrap() {
                rows.extend(block.changes);
            }
            Ok::<_, ArchiveError>(())
        };
        run(self.archive.load(&plan, Phase::Done, &mut Unpacker::new(&self.archive.0), send))
            .unwrap();
        rows.sort_by_key(|row| row.key.clone());
        (plan, rows)
    }

    fn inspect(&self) -> (Vec<u64>, Vec<ArchiveError>) {
        let found = run(self.archive.inspect(|_| ())).unwrap();
        (found.points.iter().map(|point| point.file).collect(), found.problems)
    }

    fn expire(&self, time: u64) -> Result<u64, ArchiveError> {
        run(self.archive.delete_expired(&self.last.unwrap(), Timestamp(time)..=Timestamp(100)))
    }
}

#[test]
fn rows_that_come_and_go_within_a_file_do_not_change_the_size() {
    let row = |kind: ChangeKind, name: &str, tag: u64| KeyChange {
        kind,
        key: Key::new(format!("{{{tag}}}{name}")).unwrap(),
        version: Version(1),
        tag: Tag::STRING,
        deadline: None,
        value: vec![0; if kind.removes() { 0 } else { 1_000 }].into(),
    };
    let rows = |kind, name| (0..100).map(move |tag| row(kind, name, tag));
    let (create, update, delete) = (ChangeKind::Create, ChangeKind::Update, ChangeKind::Delete);
    let mut rig = Rig::new(1);
    rig.store(10, rows(create, "kept").collect());
    rig.store(20, rows(create, "brief").chain(rows(delete, "brief")).collect());
    rig.store(30, rows(create, "edited").chain(rows(update, "edited")).collect());
    for (time, bytes) in [(10, 100_000), (20, 100_000), (30, 200_000)] {
        let sizes = rig.load(None, time).0.sizes.unwrap();
        assert!(sizes.choose_split(Slots::ALL, bytes).is_some(), "too small at {time}");
        assert_eq!(sizes.choose_split(Slots::ALL, bytes + 5_000), None, "too large at {time}");
    }
}

#[test]
fn each_flipped_bit_each_cut_and_a_wrong_name_are_found() {
    let bytes = Rig::new(1).points(&[10]).take(Log(1));
    let file = ArchiveFile::decode(Log(1), bytes.clone()).unwrap();
    assert_eq!((file.next_id(), file.users()), (Ok(vec![7]), Ok("[]".into())));
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(ArchiveFile::decode(Log(1), flipped.into()).is_err(), "{bit}");
        assert!(ArchiveFile::decode(Log(1), bytes.slice(..bit / 8)).is_err(), "{bit}");
    }
    assert_eq!(ArchiveFile::decode(Log(2), bytes).err(), Some(Damaged(Log(2))));
}

#[test]
fn search_finds_the_last_point_in_time_although_clocks_jump() {
    let times = [0, 10, 0, 20, 20, 90, 0, 30, 40, 15, 50, 0, 0, 60, 0];
    let rig = Rig::new(1).points(&times);
    for time in 0..100 {
        let exact = times.iter().rposition(|own| *own == time && time > 0);
        let expected = exact.or(times.iter().rposition(|own| (1..=time).contains(own)));
        assert_eq!(rig.find(time), Ok(expected.map(|at| at as u64 + 1)), "{time}");
    }
}

#[test]
fn search_names_a_lost_file_instead_of_choosing_an_older_point() {
    let rig = Rig::new(1).points(&[10, 20, 30, 40, 50]);
    rig.take(Log(3));
    rig.cut(Log(5), 20);
    assert_eq!(rig.find(15), Ok(Some(1)));
    assert_eq!(rig.find(20), Ok(Some(2)));
    assert_eq!(rig.find(35), Err(Missing(Log(3))));
    assert_eq!(rig.find(99), Err(Damaged(Log(5))));
}

#[test]
fn base_serves_only_points_after_its_end() {
    let rig = Rig::with_bases();
    assert_eq!(rig.plan(None, 30).unwrap().files, [Log(1), Log(2), Log(3)]);
    assert_eq!(rig.plan(None, 40).unwrap().files, [part(2, 1), part(2, 2), Log(3), Log(4)]);
}

#[test]
fn restore_keeps_its_base_and_never_goes_back() {
    let rig = Rig::with_bases();
    let plan = rig.plan(None, 60).unwrap();
    let states = Vec::from_iter((1..6).map(|at| rig.within(&plan, at)));
    let within = |at: usize| Some(states[at - 1]);
    assert_eq!(rig.plan(within(1), 70).unwrap().files[..2], [part(2, 2), Log(3)]);
    assert_eq!(rig.plan(within(1), 30).err(), Some(ArchiveError::Passed));
    assert_eq!(rig.plan(within(5), 50).err(), Some(ArchiveError::Passed));
    let other = Rig::new(1 << 50).points(&[10]);
    assert_eq!(other.plan(within(1), 10).err(), Some(ArchiveError::OtherRestore));
    assert_eq!(rig.expire(99), Ok(7));
    assert_eq!(rig.plan(within(5), 70).unwrap().files, [Log(6), Log(7)]);
}

#[test]
fn bad_file_is_named_and_costs_the_points_until_the_next_base() {
    let rig = Rig::with_bases();
    rig.take(Log(5));
    assert_eq!(rig.inspect(), (vec![1, 2, 3, 4, 7], vec![Missing(Log(5))]));
    rig.cut(part(2, 1), 120);
    assert_eq!(rig.inspect(), (vec![1, 2, 3, 7], vec![Missing(Log(5)), Damaged(part(2, 1))]));

    let rig = Rig::new(1).points(&[10, 20]);
    rig.take(Log(1));
    assert_eq!(rig.inspect(), (vec![], vec![Missing(Log(1))]));
    rig.archive.0.create(Log(1), Rig::new(1).points(&[11]).take(Log(1)));
    assert_eq!(rig.inspect(), (vec![1], vec![Forked(2)]));
    assert_eq!(run(rig.archive.prepare(&mut rig.plan(None, 20).unwrap(), drop)), Err(Forked(2)));
}

#[test]
fn gap_is_reported() {
    let rig = Rig::new(1).points(&[10, 1_000, 0, 5_000]);
    let gaps = run(rig.archive.inspect(|_| ())).unwrap().gaps;
    assert_eq!(gaps, [[Timestamp(1_000), Timestamp(5_000)]]);
}

#[test]
fn retention_keeps_the_oldest_time_and_the_last_base() {
    let rig = Rig::with_bases();
    assert_eq!(rig.expire(39), Ok(0));
    assert_eq!(rig.expire(69), Ok(2));
    assert_eq!(rig.inspect(), (vec![4, 5, 6, 7], vec![]));
    assert_eq!(rig.expire(100), Ok(5));
    assert_eq!(rig.inspect(), (vec![7], vec![]));
}

#[test]
fn retention_spares_foreign_files_and_needs_an_intact_base() {
    let rig = Rig::with_bases();
    rig.take(Log(1));
    rig.archive.0.create(Log(1), Rig::new(1).points(&[10]).take(Log(1)));
    rig.archive.0.create(part(1, 1), "notes".into());
    rig.archive.0.files.borrow_mut().insert("log/2.flotilla".to_owned(), "notes".into());
    assert_eq!(rig.expire(40), Ok(1));
    rig.cut(part(5, 1), 120);
    assert_eq!(rig.expire(100), Err(Damaged(part(5, 1))));
    assert_eq!(rig.inspect().0, [1, 4, 5, 6]);
}

#[test]
fn wrong_clock_neither_hastens_nor_stops_retention() {
    assert_eq!(Rig::with_bases().points(&[1]).expire(15), Ok(0));
    assert_eq!(Rig::new(1).points(&[900]).base(20).points(&[30]).expire(30), Ok(1));
}

#[test]
fn late_writer_deletes_only_the_unfinished_base_before_its_own() {
    let rig = Rig::with_bases();
    let previous = rig.last.unwrap().point.unwrap().base;
    write(&rig.archive.0, &mut FileWriter::base(&rig.last.unwrap(), 9), 9, 0);
    let rig = rig.points(&[80]).base(90).points(&[100]);
    let late = rig.last.unwrap();
    let rig = rig.base(110).points(&[120]);
    assert_eq!(run(rig.archive.delete_unfinished(previous, &late)), Ok(1));
    assert_eq!(rig.inspect(), (Vec::from_iter(1..=12), vec![]));
}

#[test]
fn restore_does_not_cross_a_file_that_was_written_again() {
    let rig = Rig::new(1).points(&[10, 20]);
    let progress =
        Some(Progress { loaded: Log(2).ordinal(), ..rig.within(&rig.plan(None, 20).unwrap(), 1) });
    assert_eq!(rig.points(&[30]).plan(progress, 30).unwrap().files, [Log(3)]);
    let rewritten = Rig::new(1).points(&[10, 21, 30]);
    for time in [21, 30] {
        assert_eq!(rewritten.plan(progress, time).err(), Some(ArchiveError::Rewritten));
    }
}

fn pages(count: u64, version: u64) -> Vec<KeyChange> {
    let page = |number: u64| KeyChange {
        kind: ChangeKind::Update,
        key: Pages { id: 1, slot: Slot(0) }.key(number),
        version: Version(version),
        tag: Tag::default(),
        deadline: None,
        value: format!("{number} has some text before {version}, and some after it").into(),
    };
    (0..count).map(page).collect()
}

#[test]
fn restore_loads_each_row_once_and_then_cannot_end_earlier() {
    let mut rig = Rig::new(1);
    rig.log.pack(&rig.archive.0);
    for time in 1..=5 {
        rig.store(time, [pages(9, 0), pages(9, time)].concat());
    }
    assert!(run(rig.archive.read(Log(5))).unwrap().last_block().unwrap().changes.is_empty());
    let (plan, rows) = rig.load(None, 4);
    assert_eq!(rows, pages(9, 4));
    let interrupted = Some(rig.within(&plan, 1));
    assert_eq!(rig.plan(interrupted, 3).err(), Some(ArchiveError::Passed));
    assert_eq!(rig.load(interrupted, 4).1, rows);
    assert_eq!(rig.load(interrupted, 5).1.len(), 18, "it can still end at either point");
}

#[test]
fn pages_beyond_the_memory_and_a_full_temporary_file_are_restored() {
    let mut rig = Rig::new(1);
    rig.archive.0.scratch_bytes = 200 * shelf::PLACE_BYTES;
    rig.log.pack(&rig.archive.0);
    for (time, count) in [(1, 16_500), (2, 16_700), (3, 16_700)] {
        rig.store(time, pages(count, time));
    }
    for time in [2, 3] {
        assert!(rig.load(None, time).1 == pages(16_700, time));
    }
}

#[test]
fn writer_notices_each_lost_or_cut_file_also_after_its_restart() {
    let point = Rig::with_bases().last.unwrap().point.unwrap();
    for name in point.files() {
        let rig = Rig::with_bases();
        let running = NeededFiles::default();
        let check = |needed: &NeededFiles| run(needed.check(&rig.archive, point, 9));
        assert_eq!(check(&running), Ok(()));
        let bytes = rig.take(name);
        assert_eq!(check(&running), Err(Missing(name)));
        rig.archive.0.create(name, bytes.slice(..bytes.len() - 1));
        assert_eq!(check(&running), Err(Damaged(name)));
        assert_eq!(check(&NeededFiles::default()), Err(Damaged(name)));
        rig.archive.0.create(name, [&rig.take(name)[..], b"?"].concat().into());
        let _ = check(&running);
        assert_eq!(check(&running), Err(Damaged(name)), "its size is right again");
    }
}

#[test]
fn cold_file_is_opened_by_the_next_check_and_by_an_overview() {
    let mut rig = Rig::new(1).points(&Vec::from_iter(1..=4_000));
    let point = rig.last.unwrap().point.unwrap();
    let needed = NeededFiles::default();
    assert_eq!(run(needed.check(&rig.archive, point, usize::MAX)), Ok(()));
    for file in [30, 555, 3_998] {
        // It has its size, but no content that could be read.
        let bytes = rig.take(Log(file));
        rig.archive.0.create(Log(file), vec![0; bytes.len()].into());
        rig.archive.0.cold = [Log(file).to_string()].into();
        let problem = ArchiveError::UnknownFormat(Log(file));
        assert_eq!(run(needed.check(&rig.archive, point, 1)), Err(problem.clone()));
        let found = run(rig.archive.overview(Timestamp(0)..=Timestamp(u64::MAX))).unwrap();
        assert_eq!(found.problems, [problem]);

        // A restored copy is readable, although the class stays.
        rig.take(Log(file));
        rig.archive.0.create(Log(file), bytes);
        assert_eq!(run(needed.check(&rig.archive, point, 1)), Ok(()));
    }
}

#[test]
fn overview_and_search_read_few_headers() {
    let mut rig = Rig::new(1);
    for file in 1..=8_000 {
        let time = 10 * file + if file > 7_003 { 5_000 } else { 0 };
        rig.store(time, pages((!(5_004..5_207).contains(&file)).into(), 1));
    }
    rig.take(Log(7_777));
    let found = run(rig.archive.overview(Timestamp(0)..=Timestamp(u64::MAX))).unwrap();
    let ranges = found.points.chunk_by(|one, next| one.keys == next.keys);
    assert_eq!(
        Vec::from_iter(ranges.map(|range| range.last().unwrap().file)),
        [5_003, 5_206, 7_776]
    );
    assert_eq!(found.gaps, [[Timestamp(70_030), Timestamp(75_040)]]);
    assert_eq!(found.problems, [Missing(Log(7_777))]);
    assert!(rig.archive.0.reads.take() < 1_100);

    (1..6_000).for_each(|file| rig.cut(Log(file), 0));
    assert_eq!(rig.find(60_015), Ok(Some(6_001)));
    assert!(rig.archive.0.reads.get() < 600, "not each of the cut files");
}

/// A day has a base and 8,640 points. The files of earlier days are not listed.
#[test]
fn idle_archive_costs_under_five_dollars_a_month_in_s3() {
    let mut rig = Rig::new(1).points(&Vec::from_iter(1..5_000)).base(5_000);
    let needed = NeededFiles::default();
    for hour in 0..24 {
        rig = rig.points(&Vec::from_iter((1..=360).map(|at| 5_000 + 360 * hour + at)));
        let point = rig.last.unwrap().point.unwrap();
        assert_eq!(run(needed.check(&rig.archive, point, NeededFiles::REMOTE_READS)), Ok(()));
    }
    let checks_per_hour = 3_600.0 / NeededFiles::REMOTE_INTERVAL.as_secs_f64();
    let reads = rig.archive.0.reads.get() as f64 * checks_per_hour;
    // Each check also lists the requests for a base, and the retention lists 14 days of files.
    let listings = (rig.archive.0.listed_pages.get() + 24) as f64 * checks_per_hour + 14.0 * 9.0;
    let dollars = 30.0 * (0.0004 * reads + 0.005 * (listings + 8_640.0)) / 1_000.0;
    assert!((3.0..4.0).contains(&dollars), "{dollars}: {reads} reads, {listings} listings a day");
}

#[test]
fn header_with_the_keys_of_databases_keeps_its_encoding() {
    let mut header = Rig::new(1).points(&[10]).last.unwrap();
    let plain = borsh::to_vec(&header).unwrap();
    header.chain_start = Some(1);
    header.point.as_mut().unwrap().keys_by_database = Some([7; 16]);
    let fields = [&plain[..], b"\x01\x01\0\0\0\0\0\0\0", &b"\x07\0\0\0".repeat(16)].concat();
    let bytes = header.encode();
    assert_eq!((&bytes[..8], &bytes[12..bytes.len() - 8]), (&b"FLOTARC3"[..], &fields[..]));
    assert_eq!(Header::decode(Log(1), &mut bytes.into()), Ok(header));
}

use super::ArchiveError::{Damaged, Forked, Missing};
use super::FileName::Log;
use super::*;
use crate::{BackupFormat, Block, End, FileStep, Phase, Progress, Sequel};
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
    let end = End { point: Timestamp(time), keys: Default::default(), positions: Vec::new() };
    let id = vec![7];
    let block = Block {
        format: BackupFormat::Continuous,
        backup,
        number: 5,
        ranges_total: 1,
        discarded: Vec::new(),
        changes: Vec::new(),
        sequel: if time == 0 { Sequel::More { id, keys: 0 } } else { Sequel::Point { id, end } },
    };
    writer.push(&block, &block.encode());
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

    fn inspect(&self) -> (Vec<u64>, Vec<ArchiveError>) {
        let found = run(self.archive.inspect(|_| ())).unwrap();
        (found.points.iter().map(|point| point.file).collect(), found.problems)
    }

    fn expire(&self, time: u64) -> Result<u64, ArchiveError> {
        run(self.archive.delete_expired(&self.last.unwrap(), Timestamp(time)..=Timestamp(100)))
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
    let step =
        |name: &FileName| plan.step(&run(rig.archive.header(*name)).unwrap(), Phase::Loading);
    let steps = Vec::from_iter(plan.files.iter().map(step));
    let within = |at: usize| {
        let step = steps[at];
        Some(Progress {
            restore: step.restore,
            loaded: step.after,
            touched: step.file,
            checksum: step.checksum,
            phase: Phase::Loading,
        })
    };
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
    assert_eq!(run(rig.archive.verify(&rig.plan(None, 20).unwrap(), |_| ())), Err(Forked(2)));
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
fn only_the_unfinished_base_is_deleted() {
    let rig = Rig::with_bases().base(80);
    assert_eq!(run(rig.archive.delete_unfinished(&rig.last.unwrap())), Ok(2));
    assert_eq!(rig.inspect(), (Vec::from_iter(1..=8), vec![]));
}

#[test]
fn restore_does_not_cross_a_file_that_was_written_again() {
    let rig = Rig::new(1).points(&[10, 20]);
    let FileStep { restore, file, checksum, .. } =
        rig.plan(None, 20).unwrap().step(&rig.last.unwrap(), Phase::Loading);
    let progress =
        Some(Progress { restore, loaded: file, touched: file, checksum, phase: Phase::Loading });
    assert_eq!(rig.points(&[30]).plan(progress, 30).unwrap().files, [Log(3)]);
    let rewritten = Rig::new(1).points(&[10, 21, 30]);
    for time in [21, 30] {
        assert_eq!(rewritten.plan(progress, time).err(), Some(ArchiveError::Rewritten));
    }
}

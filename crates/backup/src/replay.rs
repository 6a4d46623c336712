//! Reads the blocks of a single backup, or of a point of an archive, without a cluster.

use crate::backup::progress_bar;
use crate::points::{At, find, format_time, parse_at};
use crate::restore::source::Source;
use crate::store::Store;
use crate::store::location::{Kind, source_kind};
use clap::Args;
use flotilla_console::CommandError;
use flotilla_console::output::warn;
use flotilla_feed::Block;
use flotilla_feed::archive::{Archive, ArchiveFile, Outdated, Point, Unpacker};
use flotilla_types::Timestamp;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
#[command(next_help_heading = "Backups")]
pub struct ReplayArgs {
    /// Read a backup or an archive instead of a cluster: a path, or s3://BUCKET/NAME.
    #[arg(long, value_name = "BACKUP")]
    from: Option<PathBuf>,
    /// Use the archive's last point at or before this time, as in `restore` [default: its last].
    #[arg(long, requires = "from", value_name = "TIME", value_parser = parse_at)]
    at: Option<At>,
    /// If a bucket has both under this name: use the single backup.
    #[arg(long, requires = "from", conflicts_with_all = ["at", "archive"])]
    single: bool,
    /// If a bucket has both under this name: use the archive.
    #[arg(long, requires = "from")]
    archive: bool,
}

pub struct Replay {
    pub location: PathBuf,
    /// `None` for a single backup.
    point: Option<(Archive<Store>, Point)>,
    /// Known after the first reading.
    outdated: Option<Outdated>,
}

impl ReplayArgs {
    /// `None` without `--from`.
    pub async fn open(self) -> Result<Option<Replay>, CommandError> {
        let Some(location) = self.from else { return Ok(None) };
        if location == Path::new("-")
            || location.exists() && !location.is_file() && !location.is_dir()
        {
            return Err(CommandError::Usage(
                "a pipe cannot be read twice: save it first".to_owned(),
            ));
        }
        let chosen = (self.archive || self.at.is_some()).then_some(Kind::Archive);
        let mut replay = Replay { location, point: None, outdated: None };
        if source_kind(&replay.location, chosen.or(self.single.then_some(Kind::Single))).await?
            == Kind::Archive
        {
            let archive = Archive(Store::open(&replay.location)?);
            let point = find(&archive, self.at).await?;
            warn(format!("reading the point {}", format_time(point.time)));
            replay.point = Some((archive, point));
        }
        Ok(Some(replay))
    }
}

impl Replay {
    /// Passes on the verified blocks in order, and returns the time of the point. A second reading
    /// omits many outdated rows.
    pub async fn read(
        &mut self,
        take: &mut dyn FnMut(Block) -> anyhow::Result<()>,
    ) -> anyhow::Result<Timestamp> {
        let Some((archive, point)) = &self.point else {
            return Ok(Source::open(&self.location, "reading")?.read(take)?.0.point);
        };
        let is_first = self.outdated.is_none();
        let outdated = self.outdated.take().unwrap_or_default();
        let mut found = Outdated::default();
        let bar = progress_bar(None, "reading");
        let mut unpacker = Unpacker::new(&archive.0);
        let read_file = async |file: ArchiveFile| {
            let mut result = Ok(());
            let mut pass_on = |block| {
                if is_first {
                    found.note(file.header.name, &block);
                }
                if result.is_ok() {
                    result = take(block);
                }
            };
            archive.unpack_without(&outdated, &mut unpacker, &file, &mut pass_on).await?;
            bar.inc(file.bytes);
            result
        };
        archive.verify(&archive.plan(None, *point).await?, read_file).await?;
        self.outdated = Some(if is_first { found } else { outdated });
        Ok(point.time)
    }
}

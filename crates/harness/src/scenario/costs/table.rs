//! The table of costs: its text, and the comparison of two.

use anyhow::{Context, anyhow};

const PREAMBLE: &str = "\
# What one round of each load costs all three nodes. The loads are in src/scenario/costs/loads.rs.
# Instructions and allocations are means, and the other counts are medians.
# `cargo xtask costs` checks this file, and `cargo xtask costs --update` rewrites it.
# A commit that raises a count says why.
";
/// An amount, such as instructions, may differ by this share.
const SHARE_TOLERATED: f64 = 0.01;
/// A count of events, such as allocations, may differ by this much. Rare events, such as the growth
/// of a buffer, can move into the counted rounds, but one more event in each round must show.
const EVENTS_TOLERATED: f64 = 0.5;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Events,
    Amount,
    /// An amount that depends on the machine code.
    AmountOfProcessor,
}

const COLUMNS: [(&str, Kind); 8] = [
    ("instructions", Kind::AmountOfProcessor),
    ("allocations", Kind::Events),
    ("bytes-copied", Kind::AmountOfProcessor),
    ("wake-ups", Kind::Events),
    ("sends", Kind::Events),
    ("bytes-sent", Kind::Amount),
    ("syncs", Kind::Events),
    ("round-trips", Kind::Events),
];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Row {
    pub(super) name: String,
    /// In the order of [`COLUMNS`].
    counts: [f64; COLUMNS.len()],
}

/// Which counts two tables can be compared by.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Processors {
    Alike,
    Different,
}

impl Row {
    /// Keeps one decimal of events, and none of amounts.
    pub(super) fn new(name: String, exact: [f64; COLUMNS.len()]) -> Row {
        let counts = std::array::from_fn(|index| {
            let scale = if COLUMNS[index].1 == Kind::Events { 10.0 } else { 1.0 };
            (exact[index] * scale).round() / scale
        });
        Row { name, counts }
    }

    /// Describes each count that is outside its tolerance. A fall counts too, or a later rise
    /// could hide behind it.
    pub(super) fn changes_since(&self, before: &Row, processors: Processors) -> Vec<String> {
        let mut changes = Vec::new();
        for (((column, kind), new), old) in COLUMNS.into_iter().zip(self.counts).zip(before.counts)
        {
            let tolerated = match kind {
                Kind::Events => EVENTS_TOLERATED,
                Kind::AmountOfProcessor if processors == Processors::Different => continue,
                Kind::Amount | Kind::AmountOfProcessor => old * SHARE_TOLERATED,
            };
            if (new - old).abs() > tolerated {
                let verb = if new > old { "ROSE" } else { "fell" };
                let percent = (new / old - 1.0) * 100.0;
                let row = &self.name;
                changes
                    .push(format!("{row}: {column} {verb} from {old} to {new} ({percent:+.1} %)"));
            }
        }
        changes
    }
}

pub(super) fn format(rows: &[Row]) -> String {
    let mut text = format!("{PREAMBLE}{:23}", "# load@client's node");
    for (column, _) in COLUMNS {
        text += &format!(" {column:>6}");
    }
    for row in rows {
        text += &format!("\n{:23}", row.name);
        for ((column, _), count) in COLUMNS.into_iter().zip(row.counts) {
            text += &format!(" {count:width$}", width = column.len().max(6));
        }
    }
    text + "\n"
}

pub(super) fn parse(text: &str) -> anyhow::Result<Vec<Row>> {
    let parse_row = |line: &str| {
        let mut words = line.split_whitespace();
        let name = words.next().context("an empty line")?.to_owned();
        let counts: Vec<f64> = words.map(str::parse).collect::<Result<_, _>>()?;
        let counts = counts.try_into().map_err(|_| anyhow!("{name}: wrong number of counts"))?;
        Ok(Row { name, counts })
    };
    text.lines().filter(|line| !line.starts_with('#')).map(parse_row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(instructions: u64, allocations: u64, syncs: u64) -> Row {
        let totals = [instructions, allocations, 0, 1, 0, 0, syncs, 0];
        Row::new("get".to_owned(), totals.map(|total| total as f64 / 3.0))
    }

    #[test]
    fn text_keeps_the_counts() {
        let rows = [row(100_000, 1_000, 0)];
        assert_eq!(parse(&format(&rows)).expect("a table"), rows);
        assert!(parse("get 1 2").is_err());
    }

    #[test]
    fn rises_and_falls_beyond_the_tolerance_are_changes() {
        let changes = |new: Row, processors| new.changes_since(&row(3_000, 900, 0), processors);
        assert!(changes(row(3_030, 901, 0), Processors::Alike).is_empty());
        assert_eq!(
            changes(row(3_033, 897, 0), Processors::Alike),
            [
                "get: instructions ROSE from 1000 to 1011 (+1.1 %)",
                "get: allocations fell from 300 to 299 (-0.3 %)"
            ]
        );
        assert_eq!(
            changes(row(6_000, 900, 3), Processors::Different),
            ["get: syncs ROSE from 0 to 1 (+inf %)"]
        );
    }
}

//! The figures of indexes, for `flotilla cluster status` and `flotilla index list`.

use super::table::{short_cell, short_table};
use flotilla_protocol::status::IndexStatus;
use indicatif::HumanBytes;

pub(crate) const INCOMPLETE: &str = "the figures of indexes are old or incomplete";

/// The cells below DOCUMENTS, REJECTED, SIZE, LAG and BACKFILL.
pub(crate) fn figures(index: &IndexStatus) -> [String; 5] {
    [
        index.documents.to_string(),
        index.rejected.to_string(),
        HumanBytes(index.bytes).to_string(),
        index.lag.to_string(),
        format!("{}%", index.backfill_percent),
    ]
}

/// The halted indexes that get a line each.
const HALTS_MAX: usize = 5;

/// Names the first indexes that get no further rows, each with the advice.
pub(crate) fn halts(indexes: &[IndexStatus]) -> impl Iterator<Item = (String, &'static str)> {
    let describe = |IndexStatus { name, db, halted, .. }: &IndexStatus| {
        let halt = (*halted)?;
        let text =
            format!("the index {name:?} of database {db} is halted, because {}", halt.cause());
        Some((text, halt.advice()))
    };
    indexes.iter().filter_map(describe).take(HALTS_MAX)
}

/// Indexes that are behind come first, because the table may leave out the rest.
pub(super) fn index_table(indexes: &[IndexStatus]) -> String {
    let halts = halts(indexes);
    let mut indexes = Vec::from_iter(indexes);
    indexes.sort_by_key(|index| (index.backfill_percent == 100, index.lag == 0));
    let row = |index: &&IndexStatus| {
        let mut row = vec![short_cell(&index.name), index.db.to_string()];
        row.extend(figures(index));
        row
    };
    let names = ["INDEX", "DB", "DOCUMENTS", "REJECTED", "SIZE", "LAG", "BACKFILL"];
    let mut text = short_table(names, indexes.iter().map(row));
    text.extend(halts.map(|(halt, advice)| format!("{halt}: {advice}\n")));
    if indexes.iter().any(|index| !index.counted) {
        text += &format!("{INCOMPLETE}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_that_is_behind_comes_first() {
        let done = IndexStatus {
            db: 0,
            name: "a".to_owned(),
            documents: 7,
            rejected: 1,
            bytes: 2048,
            lag: 0,
            backfill_percent: 100,
            counted: true,
            halted: None,
        };
        let name = "b\x1b".to_owned();
        let halted = Some(flotilla_protocol::status::IndexHalt::LowDisk);
        let behind =
            IndexStatus { name, lag: 3, backfill_percent: 40, counted: false, halted, ..done };
        assert_eq!(
            index_table(&[done, behind]),
            "INDEX  DB  DOCUMENTS  REJECTED  SIZE      LAG  BACKFILL\n\
             b\\x1b  0   7          1         2.00 KiB  3    40%\n\
             a      0   7          1         2.00 KiB  0    100%\n\
             the index \"b\\u{1b}\" of database 0 is halted, because a disk is almost full: delete \
             data, or add space\n\
             the figures of indexes are old or incomplete\n"
        );
        assert_eq!(index_table(&[]), "");
    }
}

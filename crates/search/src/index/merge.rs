//! Merges neighboring segments, in as many steps as it takes: first the live keys, then the
//! columns, then the terms. Its row has the place, so any leader can continue.
//!
//! Entries may be deleted between two steps. So at its end, it maps the present deleted sets of its
//! inputs to its output.

use super::changed_rows::ChangedRows;
use super::manifest::{Manifest, encode};
use crate::entry::term::Class;
use crate::meter::Meter;
use crate::segment::postings::{self, Posting};
use crate::segment::{
    Bitmap, Directory, ENTRIES_MAX, Part, Reader, RowSource, Segment, Terms, Writer,
};
use crate::stop::{Stop, Valid};
use crate::{Rows, Scale};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::index::IndexPart;
use flotilla_types::planted_bug;
use std::ops::Range;

pub(super) const INPUTS_MAX: usize = 64;
/// In an origin: the entry was deleted, so the output lacks it.
const SKIPPED: u8 = 0x80;
/// The work for a key, a cell or a term, besides its bytes.
const ITEM_COST: usize = 16;

#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct Merge {
    output: Segment,
    directory: Directory,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, BorshSerialize, BorshDeserialize)]
enum Stage {
    Keys,
    /// After so many pages, column by column.
    Cells(u32),
    Terms,
}

/// How a step ends.
enum End {
    Paused(Stage),
    /// With the deleted ids of the output.
    Done(Bitmap),
}

/// One step of a merge.
struct Step<'a> {
    inputs: &'a [Reader<'a>],
    writer: Writer,
    /// For each entry that the merge has passed, the position of its input.
    origins: Vec<u8>,
    meter: &'a Meter,
    /// The bytes of the output that the meter has counted.
    paid_bytes: u64,
}

/// Between the ids of the inputs and those of the output.
struct IdMap {
    /// By input and old id.
    new: Vec<Vec<Option<u16>>>,
    /// By new id: the input and the old id.
    old: Vec<(u8, u16)>,
}

impl Merge {
    const ROW: [u8; 2] = [IndexPart::Manifest as u8, 1];

    pub(super) fn begin(manifest: &mut Manifest, run: Range<usize>, scale: Scale) -> Merge {
        let inputs = &manifest.segments[run];
        let Segment { first_batch, layout, .. } = inputs[0];
        manifest.merging = inputs.iter().map(|input| input.number).collect();
        let empty = Segment::empty(manifest.take_number(), scale, layout);
        let output = Segment { first_batch, ..empty };
        Merge { output, directory: Directory::default(), stage: Stage::Keys }
    }

    /// The one in progress.
    pub(super) fn read(changes: &ChangedRows) -> Result<Merge, Stop> {
        let merge = borsh::from_slice::<Merge>(&changes.get(&Merge::ROW)?.valid()?);
        merge.ok().filter(|merge| merge.output.is_valid()).valid()
    }

    /// Works until the meter is spent, or until the output has replaced the inputs.
    pub(super) fn advance(
        self,
        manifest: &mut Manifest,
        changes: &mut ChangedRows,
        meter: &Meter,
        rows: &dyn Rows,
    ) -> Result<(), Stop> {
        let run = run_of(manifest)?;
        let segments = &manifest.segments[run.clone()];
        let inputs = Vec::from_iter(segments.iter().map(|one| Reader::new(&*changes, *one, meter)));
        let origins_row = self.output.row(Part::Origins, 0);
        let mut step = Step {
            inputs: &inputs,
            writer: Writer::new(self.output, self.directory),
            origins: changes.get(&origins_row)?.unwrap_or_default().into(),
            meter,
            paid_bytes: self.output.bytes,
        };
        let end = step.run(self.stage)?;
        let Step { writer, origins, .. } = step;
        let (output, directory, new_rows) = writer.finish();
        drop(inputs);
        changes.add(new_rows);
        let (origins, merge) = match end {
            End::Paused(stage) => {
                manifest.merged_bytes = output.bytes;
                (Some(origins), Some(encode(&Merge { output, directory, stage })))
            }
            End::Done(mut deleted) => {
                planted_bug!(rows, MergeForgetsDeletes, deleted = deleted.cleared());
                replace_inputs(manifest, run, output, &deleted, changes);
                (None, None)
            }
        };
        changes.set(origins_row, origins)?;
        changes.set(Merge::ROW.into(), merge)
    }
}

fn replace_inputs(
    manifest: &mut Manifest,
    run: Range<usize>,
    mut output: Segment,
    deleted: &Bitmap,
    changes: &mut ChangedRows,
) {
    output.deleted = deleted.count() as u32;
    if output.deleted > 0 {
        changes.add(vec![(output.row(Part::Deleted, 0), deleted.encode())]);
    }
    for input in &manifest.segments[run.clone()] {
        output.words = output.words.saturating_add(input.words);
        for (own, time) in output.first_times.iter_mut().zip(input.first_times) {
            *own = time.min(*own);
        }
        manifest.garbage.push((input.number, input.bytes));
    }
    manifest.segments.splice(run, [output]);
    manifest.merging.clear();
    manifest.merged_bytes = 0;
}

/// The positions of the inputs.
fn run_of(manifest: &Manifest) -> Result<Range<usize>, Stop> {
    let numbers = || manifest.segments.iter().map(|segment| segment.number);
    let start = numbers().position(|number| manifest.merging.first() == Some(&number)).valid()?;
    let count = manifest.merging.len();
    let is_valid = numbers().skip(start).take(count).eq(manifest.merging.iter().copied());
    (is_valid && count <= INPUTS_MAX).then_some(start..start + count).valid()
}

impl Step<'_> {
    fn run(&mut self, mut stage: Stage) -> Result<End, Stop> {
        if stage == Stage::Keys {
            if !self.merge_keys()? {
                return Ok(End::Paused(stage));
            }
            stage = Stage::Cells(0);
        }
        let ids = self.id_map()?;
        if let Stage::Cells(pages) = stage
            && let Some(pages) = self.merge_cells(&ids, pages)?
        {
            return Ok(End::Paused(Stage::Cells(pages)));
        }
        if !self.merge_terms(&ids)? {
            return Ok(End::Paused(Stage::Terms));
        }
        let mut deleted = Bitmap::none(ids.old.len());
        for (input, new_ids) in self.inputs.iter().zip(&ids.new) {
            for id in input.deleted()?.ids().filter_map(|old| new_ids[old]) {
                deleted.insert(id.into());
            }
        }
        Ok(End::Done(deleted))
    }

    /// Pays for so many items and for the new rows. Returns whether the step should end.
    fn pay(&mut self, items: usize) -> bool {
        let bytes = self.writer.segment.bytes;
        self.meter.spend(items * ITEM_COST + (bytes - self.paid_bytes) as usize);
        self.paid_bytes = bytes;
        self.meter.is_spent()
    }

    /// Returns whether it has finished.
    fn merge_keys(&mut self) -> Result<bool, Stop> {
        let deleted: Vec<Bitmap> =
            self.inputs.iter().map(Reader::deleted).collect::<Result<_, _>>()?;
        let mut next_ids = vec![0; self.inputs.len()];
        for origin in &self.origins {
            *next_ids.get_mut(usize::from(origin & !SKIPPED)).valid()? += 1;
        }
        // Passes the deleted entries of an input, and returns its next key.
        let inputs = self.inputs;
        let head_of = |input: usize, id: &mut usize, origins: &mut Vec<u8>| {
            let len = inputs[input].segment().len();
            while *id < len && deleted[input].contains(*id) {
                origins.push(input as u8 | SKIPPED);
                *id += 1;
            }
            (*id < len).then(|| inputs[input].key(*id)).transpose()
        };
        let mut heads = Vec::new();
        for (input, id) in next_ids.iter_mut().enumerate() {
            heads.push(head_of(input, id, &mut self.origins)?);
        }
        let mut page = Vec::new();
        loop {
            let present =
                heads.iter().enumerate().filter_map(|(at, key)| Some((key.as_ref()?, at)));
            let Some((_, input)) = present.min() else { break };
            page.extend(heads[input].take());
            self.origins.push(input as u8);
            next_ids[input] += 1;
            heads[input] = head_of(input, &mut next_ids[input], &mut self.origins)?;
            if page.len() == self.writer.segment.keys_per_page() {
                self.writer.add_keys(&page);
                if self.pay(std::mem::take(&mut page).len()) {
                    return Ok(false);
                }
            }
        }
        if !page.is_empty() {
            self.writer.add_keys(&page);
        }
        self.writer.end_keys();
        Ok(true)
    }

    fn id_map(&self) -> Result<IdMap, Stop> {
        let mut ids = IdMap { new: vec![Vec::new(); self.inputs.len()], old: Vec::new() };
        for origin in &self.origins {
            let new_ids = ids.new.get_mut(usize::from(origin & !SKIPPED)).valid()?;
            if origin & SKIPPED == 0 {
                ids.old.push((*origin, new_ids.len() as u16));
            }
            new_ids.push((origin & SKIPPED == 0).then(|| (ids.old.len() - 1) as u16));
        }
        let old_lengths = self.inputs.iter().map(|input| input.segment().len());
        let is_valid = ids.new.iter().map(Vec::len).eq(old_lengths)
            && ids.old.len() == self.writer.segment.len()
            && ids.old.len() <= ENTRIES_MAX;
        is_valid.then_some(ids).valid()
    }

    /// Returns the finished pages, unless all are.
    fn merge_cells(&mut self, ids: &IdMap, finished: u32) -> Result<Option<u32>, Stop> {
        let output = self.writer.segment;
        let pages_of = |column| {
            let pages = ids.old.chunks(output.cells_per_page(column)).enumerate();
            pages.map(move |(number, page)| (column, number, page))
        };
        let pages = (0..output.layout.columns.into()).flat_map(pages_of);
        for ((column, number, page), finished) in pages.zip(1..).skip(finished as usize) {
            let cell_of = |(input, id): &(u8, u16)| {
                self.inputs[usize::from(*input)].cell(column, (*id).into())
            };
            let cells: Vec<_> = page.iter().map(cell_of).collect::<Result<_, _>>()?;
            self.writer.add_cells(column, number, &cells);
            if self.pay(cells.len()) {
                return Ok(Some(finished));
            }
        }
        Ok(None)
    }

    /// Returns whether it has finished.
    fn merge_terms(&mut self, ids: &IdMap) -> Result<bool, Stop> {
        let mut term = self.writer.last_term().to_vec();
        let mut cursors: Vec<Terms> =
            self.inputs.iter().map(Reader::terms).collect::<Result<_, _>>()?;
        for cursor in &mut cursors {
            cursor.seek(&[&term[..], &[0]].concat())?;
        }
        let mut lists = Vec::new();
        while let Some(next) = cursors.iter().filter_map(Terms::term).min() {
            (next > &term[..]).then_some(()).valid()?;
            next.clone_into(&mut term);
            lists.clear();
            for (input, cursor) in cursors.iter_mut().enumerate() {
                if cursor.term() == Some(&term) {
                    lists.push((input, cursor.list_and_positions()?));
                    cursor.advance()?;
                }
            }
            let mut merged = Vec::new();
            for (input, [list, positions]) in &lists {
                let new_ids = &ids.new[*input];
                let add = |posting| {
                    let Posting { id, .. } = posting;
                    merged.extend(new_ids[id].map(|id| Posting { id: id.into(), ..posting }));
                };
                postings::for_each_posting(list, positions, new_ids.len(), add).valid()?;
            }
            if merged.is_empty() {
                self.writer.skip_term(&term);
            } else {
                // It finds the sorted runs of the inputs.
                merged.sort_by_key(|posting| posting.id);
                self.writer.add_term(&term, &merged);
                self.writer.segment.has_exceptions |= Class::is_exception(&term);
            }
            if self.pay(1) {
                return Ok(false);
            }
        }
        self.writer.end_terms();
        Ok(true)
    }
}

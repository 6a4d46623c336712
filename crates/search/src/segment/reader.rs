//! Reads the rows of one segment, and keeps the latest one of each part.

use super::column::Page;
use super::strings::Strings;
use super::{Bitmap, Part, Segment, Terms, postings};
use crate::meter::Meter;
use crate::stop::{Stop, Valid};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// The work to visit a cell.
const CELL_COST: usize = 1;

/// The rows of an index, or of a segment in memory.
pub(crate) trait RowSource {
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop>;

    /// See [`crate::Rows::bulk_index_row`].
    fn get_bulk(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.get(name)
    }
}

impl RowSource for BTreeMap<Vec<u8>, Bytes> {
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        Ok(BTreeMap::get(self, name).cloned())
    }
}

impl<S: RowSource> RowSource for &S {
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        S::get(self, name)
    }
}

pub(crate) struct Reader<'a> {
    source: Box<dyn RowSource + 'a>,
    segment: Segment,
    meter: &'a Meter,
    /// For each part, the number and the value of a row. The columns share one place.
    latest: RefCell<[Option<(Part, usize, Bytes)>; 9]>,
}

/// Reads one column at ascending ids, and keeps its present page.
pub(crate) struct Cells<'a> {
    reader: &'a Reader<'a>,
    column: usize,
    page: Option<(Page, Range<usize>)>,
}

impl Cells<'_> {
    /// It shares the memory of its page.
    pub(crate) fn get(&mut self, id: usize) -> Result<Bytes, Stop> {
        let (page, ids) = match &self.page {
            Some(page) if page.1.contains(&id) => page,
            _ => self.page.insert(self.reader.page_of(self.column, id)?),
        };
        page.distinct().get_shared(page.code(id - ids.start)).valid()
    }
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        source: impl RowSource + 'a,
        segment: Segment,
        meter: &'a Meter,
    ) -> Reader<'a> {
        Reader { source: Box::new(source), segment, meter, latest: RefCell::default() }
    }

    pub(crate) fn segment(&self) -> &Segment {
        &self.segment
    }

    pub(crate) fn meter(&self) -> &'a Meter {
        self.meter
    }

    /// Any row of its index.
    pub(crate) fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        let row = self.source.get(name)?;
        self.meter.spend_on_row(row.as_ref().map_or(0, Bytes::len))?;
        Ok(row)
    }

    pub(crate) fn row(&self, part: Part, number: usize) -> Result<Bytes, Stop> {
        let latest = &mut self.latest.borrow_mut()[part.number().min(Part::Column(0).number())];
        if let Some((own_part, own_number, row)) = latest
            && (*own_part, *own_number) == (part, number)
        {
            return Ok(row.clone());
        }
        let row = self.get(&self.segment.row(part, number))?.valid()?;
        *latest = Some((part, number, row.clone()));
        Ok(row)
    }

    pub(crate) fn deleted(&self) -> Result<Bitmap, Stop> {
        let Segment { deleted, .. } = self.segment;
        if deleted == 0 {
            return Ok(Bitmap::none(self.segment.len()));
        }
        let ids = Bitmap::decode(self.segment.len(), &self.row(Part::Deleted, 0)?);
        ids.filter(|ids| ids.count() == deleted as usize).valid()
    }

    pub(crate) fn live(&self) -> Result<Bitmap, Stop> {
        let mut live = Bitmap::all(self.segment.len());
        live.remove(&self.deleted()?);
        Ok(live)
    }

    /// It shares the memory of its page.
    pub(crate) fn key(&self, id: usize) -> Result<Bytes, Stop> {
        let per_page = self.segment.keys_per_page();
        self.strings(Part::Keys, id / per_page)?.get_shared(id % per_page).valid()
    }

    /// The number of ids whose keys are not above this one.
    pub(crate) fn ids_up_to(&self, key: &[u8]) -> Result<usize, Stop> {
        let pages = self.strings(Part::FirstKeys, 0)?.count_up_to(key).valid()?;
        let Some(page) = pages.checked_sub(1) else { return Ok(0) };
        let in_page = self.strings(Part::Keys, page)?.count_up_to(key).valid()?;
        Some(page * self.segment.keys_per_page() + in_page)
            .filter(|ids| *ids <= self.segment.len())
            .valid()
    }

    /// The segment must have the key.
    pub(crate) fn id_of(&self, key: &[u8]) -> Result<usize, Stop> {
        let id = self.ids_up_to(key)?.checked_sub(1).valid()?;
        (self.key(id)? == key).then_some(id).valid()
    }

    pub(crate) fn terms(&self) -> Result<Terms<'_>, Stop> {
        Terms::new(self)
    }

    /// The ids that have any term in the range.
    pub(crate) fn ids_in(&self, range: &Range<Vec<u8>>) -> Result<Bitmap, Stop> {
        let len = self.segment.len();
        let mut ids = Bitmap::none(len);
        let mut terms = self.terms()?;
        terms.seek(&range.start)?;
        while terms.term().is_some_and(|term| term < &range.end[..]) {
            terms.with_list(|list| postings::add_ids(list, len, &mut ids))?.valid()?;
            terms.advance()?;
        }
        Ok(ids)
    }

    pub(crate) fn cell(&self, column: usize, id: usize) -> Result<Bytes, Stop> {
        self.cells(column).get(id)
    }

    pub(crate) fn cells(&self, column: usize) -> Cells<'_> {
        Cells { reader: self, column, page: None }
    }

    /// Visits the cells of these ids, in order. Returns the id at which `visit` has stopped.
    pub(crate) fn for_each_cell(
        &self,
        column: usize,
        ids: &Bitmap,
        visit: impl FnMut(usize, &[u8]) -> Result<ControlFlow<()>, Stop>,
    ) -> Result<Option<usize>, Stop> {
        self.for_each_cell_except(column, ids, Range::default, visit)
    }

    /// Like [`Reader::for_each_cell`]. Before each page, `needless` names the cells to leave out.
    pub(crate) fn for_each_cell_except(
        &self,
        column: usize,
        ids: &Bitmap,
        needless: impl Fn() -> Range<Vec<u8>>,
        mut visit: impl FnMut(usize, &[u8]) -> Result<ControlFlow<()>, Stop>,
    ) -> Result<Option<usize>, Stop> {
        let mut end = Ok(None);
        for range in self.pages_with(column, ids) {
            let (page, _) = self.page_of(column, range.start)?;
            let needless = page.codes_of(&needless()).valid()?;
            let mut visit_id = |id| {
                let code = page.code(id - range.start);
                if needless.contains(&code) {
                    return Ok(ControlFlow::Continue(()));
                }
                self.meter.spend(CELL_COST);
                visit(id, page.distinct().get(code).valid()?)
            };
            let completed = ids.try_for_each_in(range.clone(), |id| {
                end = match visit_id(id) {
                    Ok(ControlFlow::Continue(())) => return Some(()),
                    Ok(ControlFlow::Break(())) => Ok(Some(id)),
                    Err(stop) => Err(stop),
                };
                None
            });
            if completed.is_none() {
                break;
            }
        }
        end
    }

    /// A number for each of these ids, in order. `decode` runs once for each distinct cell of a
    /// page. It returns `None` for an invalid one, and never NaN.
    pub(crate) fn numbers(
        &self,
        column: usize,
        ids: &Bitmap,
        decode: impl Fn(&[u8]) -> Option<f64>,
    ) -> Result<Vec<f64>, Stop> {
        let mut numbers = Vec::with_capacity(ids.count());
        for range in self.pages_with(column, ids) {
            let (page, _) = self.page_of(column, range.start)?;
            let mut decoded = vec![f64::NAN; page.distinct().len()];
            let add = |id| {
                let code = page.code(id - range.start);
                let number = decoded.get_mut(code)?;
                if number.is_nan() {
                    *number = decode(page.distinct().get(code)?)?;
                }
                numbers.push(*number);
                Some(())
            };
            ids.try_for_each_in(range.clone(), add).valid()?;
        }
        self.meter.spend(CELL_COST * numbers.len());
        Ok(numbers)
    }

    /// Like [`Reader::numbers`], for one of the [`Reader::pages_with`] the ids in a column of
    /// codes. `decode` gets all their distinct cells at once, in the order of their memory.
    pub(crate) fn for_each_bound_in(
        &self,
        column: usize,
        range: Range<usize>,
        ids: &Bitmap,
        decode: impl FnOnce(&[&[u8]]) -> Option<Vec<f64>>,
        mut visit: impl FnMut(usize, f64),
    ) -> Result<(), Stop> {
        let number = range.start / self.segment.cells_per_page(column);
        let row = self.source.get_bulk(&self.segment.row(Part::Column(column), number))?.valid()?;
        self.meter.spend_on_row(row.len())?;
        let page = Page::decode(&row, range.len()).valid()?;
        let code_of = |id: usize| page.code(id - range.start);
        // The cells of other ids stay empty.
        let mut cells: Vec<&[u8]> = vec![&[]; page.distinct().len()];
        let want = |id| {
            let code = code_of(id);
            *cells.get_mut(code)? = page.distinct().get(code)?;
            Some(())
        };
        ids.try_for_each_in(range.clone(), want).valid()?;
        let bounds = decode(&cells).valid()?;
        let visit = |id| bounds.get(code_of(id)).map(|bound| visit(id, *bound));
        ids.try_for_each_in(range.clone(), visit).valid()
    }

    /// The distinct cells of these ids in one of the [`Reader::pages_with`] them, each with the
    /// number of its ids.
    pub(crate) fn count_cells(
        &self,
        column: usize,
        range: Range<usize>,
        ids: &Bitmap,
    ) -> Result<Vec<(Bytes, u64)>, Stop> {
        let (page, _) = self.page_of(column, range.start)?;
        let mut counts = vec![0; page.distinct().len()];
        let count = |id| counts.get_mut(page.code(id - range.start)).map(|count| *count += 1);
        ids.try_for_each_in(range.clone(), count).valid()?;
        let used = counts.into_iter().enumerate().filter(|(_, count)| *count > 0);
        used.map(|(code, count)| Ok((page.distinct().get_shared(code).valid()?, count))).collect()
    }

    /// All ids of each page that has any of these.
    pub(crate) fn pages_with(
        &self,
        column: usize,
        ids: &Bitmap,
    ) -> impl Iterator<Item = Range<usize>> {
        let (len, per_page) = (self.segment.len(), self.segment.cells_per_page(column));
        let pages = (0..len).step_by(per_page).map(move |start| start..len.min(start + per_page));
        pages.filter(|page| ids.has_any_in(page.clone()))
    }

    /// The page with this id, and all its ids.
    fn page_of(&self, column: usize, id: usize) -> Result<(Page, Range<usize>), Stop> {
        let per_page = self.segment.cells_per_page(column);
        let number = id / per_page;
        let ids = number * per_page..self.segment.len().min((number + 1) * per_page);
        let page = Page::decode(&self.row(Part::Column(column), number)?, ids.len()).valid()?;
        Ok((page, ids))
    }

    pub(super) fn strings(&self, part: Part, number: usize) -> Result<Strings, Stop> {
        Strings::decode(&self.row(part, number)?).valid()
    }

    /// Some bytes of the postings or the positions.
    pub(super) fn stream(&self, part: Part, span: Range<usize>) -> Result<Bytes, Stop> {
        self.meter.spend(span.len());
        let chunk_bytes = self.segment.chunk_bytes();
        let piece_of = |number: usize| {
            let chunk = self.row(part, number)?;
            let offset = number * chunk_bytes;
            let piece = span.start.saturating_sub(offset)..chunk_bytes.min(span.end - offset);
            Ok::<_, Stop>(chunk.slice_ref(chunk.get(piece).valid()?))
        };
        let numbers = span.start / chunk_bytes..span.end.div_ceil(chunk_bytes);
        if numbers.len() == 1 {
            return piece_of(numbers.start);
        }
        let mut bytes = Vec::new();
        for number in numbers {
            bytes.extend_from_slice(&piece_of(number)?);
        }
        Ok(bytes.into())
    }
}

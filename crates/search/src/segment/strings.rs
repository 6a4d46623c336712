//! Byte strings that are read by position: their number and their ends as u32, then their bytes.

use bytes::Bytes;

#[derive(Clone)]
pub(super) struct Strings {
    ends: Bytes,
    bytes: Bytes,
}

impl Strings {
    pub(super) fn encode(all: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
        out.extend((all.len() as u32).to_le_bytes());
        let mut end = 0;
        for string in all {
            end += string.as_ref().len() as u32;
            out.extend(end.to_le_bytes());
        }
        for string in all {
            out.extend_from_slice(string.as_ref());
        }
    }

    pub(super) fn decode(row: &Bytes) -> Option<Strings> {
        let (count, rest) = row.split_first_chunk()?;
        let (ends, bytes) = rest.split_at_checked(4 * u32::from_le_bytes(*count) as usize)?;
        Some(Strings { ends: row.slice_ref(ends), bytes: row.slice_ref(bytes) })
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len() / 4
    }

    #[inline]
    pub(super) fn get(&self, position: usize) -> Option<&[u8]> {
        let (ends, _) = self.ends.as_chunks();
        let end_of = |position: usize| Some(u32::from_le_bytes(*ends.get(position)?) as usize);
        let start = position.checked_sub(1).map_or(Some(0), end_of)?;
        self.bytes.get(start..end_of(position)?)
    }

    pub(super) fn get_shared(&self, position: usize) -> Option<Bytes> {
        Some(self.bytes.slice_ref(self.get(position)?))
    }

    /// How many of the strings are not above `wanted`. They must be in order.
    pub(super) fn count_up_to(&self, wanted: &[u8]) -> Option<usize> {
        self.partition_point(|own| own <= wanted)
    }

    /// Like [`Strings::count_up_to`], without `wanted` itself.
    pub(super) fn count_below(&self, wanted: &[u8]) -> Option<usize> {
        self.partition_point(|own| own < wanted)
    }

    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            if is_before(self.get(middle)?) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Some(low)
    }
}

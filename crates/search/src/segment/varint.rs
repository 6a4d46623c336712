//! Numbers in groups of seven bits, the lowest first. Only the last byte is below 128.

pub(crate) fn push(out: &mut Vec<u8>, mut number: usize) {
    while number >= 128 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

/// `None` unless a number of at most 35 bits comes next.
#[inline(always)]
pub(crate) fn take(bytes: &mut &[u8]) -> Option<usize> {
    let mut byte = *bytes.split_off_first()?;
    let mut number = usize::from(byte & 127);
    let mut shift = 7;
    while byte >= 128 {
        byte = *bytes.split_off_first().filter(|_| shift < 35)?;
        number |= usize::from(byte & 127) << shift;
        shift += 7;
    }
    Some(number)
}

/// The bytes of the next `count` numbers.
#[inline(always)]
pub(crate) fn take_many<'a>(bytes: &mut &'a [u8], mut count: usize) -> Option<&'a [u8]> {
    let mut length = 0;
    while count > 0 {
        count -= usize::from(*bytes.get(length)? < 128);
        length += 1;
    }
    bytes.split_off(..length)
}

/// How many numbers the bytes contain.
pub(crate) fn count(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte < 128).count()
}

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
    let mut number = 0;
    for group in 0..5 {
        let byte = *bytes.split_off_first()?;
        number |= usize::from(byte & 127) << (7 * group);
        if byte < 128 {
            return Some(number);
        }
    }
    None
}

/// The bytes of the next `count` numbers.
#[inline]
pub(crate) fn take_many<'a>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    let mut ends = bytes.iter().enumerate().filter(|(_, byte)| **byte < 128);
    let (last, _) = ends.nth(count.checked_sub(1)?)?;
    bytes.split_off(..=last)
}

/// How many numbers the bytes contain.
pub(crate) fn count(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte < 128).count()
}

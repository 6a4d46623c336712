//! Integers of up to 64 bits at any offset of a string, as in `BITFIELD`. Bit 0 is the highest bit
//! of the first byte.

use borsh::{BorshDeserialize, BorshSerialize};
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct BitField {
    pub offset: u32,
    /// From 1 to 64.
    pub width: u8,
    pub is_signed: bool,
    pub action: BitAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum BitAction {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// The bytes of a string that some fields have, by their positions. Missing ones count as zeros.
pub type FieldBytes = BTreeMap<usize, u8>;

impl BitField {
    fn bits(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + usize::from(self.width.clamp(1, 64))
    }

    pub fn bytes(&self) -> Range<usize> {
        self.bits().start / 8..self.bits().end.div_ceil(8)
    }

    /// The least length of a string after these fields, even if they overflow.
    pub fn length_for(fields: &[BitField]) -> usize {
        let writes = fields.iter().filter(|field| field.action != BitAction::Get);
        writes.map(|field| field.bytes().end).max().unwrap_or(0)
    }

    /// The bytes that these fields change or add.
    pub fn changes(fields: &[BitField], old: &FieldBytes) -> FieldBytes {
        let mut new = old.clone();
        for field in fields {
            field.apply(&mut new);
        }
        new.retain(|at, byte| old.get(at) != Some(byte));
        new
    }

    /// Returns the reply. `None` if it overflows, and must fail.
    pub fn apply(&self, bytes: &mut FieldBytes) -> Option<i64> {
        let byte_at = |at| i128::from(bytes.get(&at).copied().unwrap_or(0));
        let word = self.bytes().fold(0, |word, at| word << 8 | byte_at(at));
        let shift = self.bytes().end * 8 - self.bits().end;
        let old = self.wrap(word >> shift);
        let (number, overflow) = match self.action {
            BitAction::Get => return Some(old as i64),
            // As in Redis, a negative number overflows an unsigned field at the top.
            BitAction::Set(new, overflow) if !self.is_signed => (i128::from(new as u64), overflow),
            BitAction::Set(new, overflow) => (i128::from(new), overflow),
            BitAction::Increment(amount, overflow) => (old + i128::from(amount), overflow),
        };
        let max = self.wrap(self.min() - 1);
        let new = match overflow {
            Overflow::Wrap => self.wrap(number),
            Overflow::Saturate => number.clamp(self.min(), max),
            Overflow::Fail if (self.min()..=max).contains(&number) => number,
            Overflow::Fail => return None,
        };
        let mask = ((1 << self.bits().len()) - 1) << shift;
        let word = word & !mask | new << shift & mask;
        bytes.extend(self.bytes().rev().zip(word.to_le_bytes()));
        Some(if matches!(self.action, BitAction::Set(..)) { old } else { new } as i64)
    }

    fn min(&self) -> i128 {
        if self.is_signed { -(1 << (self.bits().len() - 1)) } else { 0 }
    }

    fn wrap(&self, number: i128) -> i128 {
        ((number - self.min()) & ((1 << self.bits().len()) - 1)) + self.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Edit;

    #[test]
    fn encoding_stays_the_same() {
        let action = BitAction::Increment(-2, Overflow::Saturate);
        let fields = vec![BitField { offset: 5, width: 7, is_signed: true, action }];
        let bytes =
            b"\x0a\x01\0\0\0\x05\0\0\0\x07\x01\x02\xfe\xff\xff\xff\xff\xff\xff\xff\x01\x09\0\0\0";
        assert_eq!(borsh::to_vec(&Edit::Bits { fields, value_bytes_max: 9 }).unwrap(), bytes);
    }
}

//! The setting `notify-keyspace-events`: which keyspace events subscribers get.

use borsh::{BorshDeserialize, BorshSerialize};
use std::fmt;
use std::ops::BitOr;

/// The letter of each bit, in the order in which Redis prints them.
const LETTERS: &str = "g$lshzxetdnKE";

/// A set of the letters of Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct EventClasses(u16);

impl EventClasses {
    pub const NONE: EventClasses = EventClasses(0);
    pub const GENERIC: EventClasses = EventClasses(1 << 0);
    pub const STRING: EventClasses = EventClasses(1 << 1);
    pub const LIST: EventClasses = EventClasses(1 << 2);
    pub const SET: EventClasses = EventClasses(1 << 3);
    pub const HASH: EventClasses = EventClasses(1 << 4);
    pub const SORTED_SET: EventClasses = EventClasses(1 << 5);
    pub const EXPIRED: EventClasses = EventClasses(1 << 6);
    pub const EVICTED: EventClasses = EventClasses(1 << 7);
    pub const STREAM: EventClasses = EventClasses(1 << 8);
    /// Redis has documents in a module.
    pub const MODULE: EventClasses = EventClasses(1 << 9);
    pub const NEW_KEY: EventClasses = EventClasses(1 << 10);
    /// The channels that are named after keys.
    pub const KEYSPACE: EventClasses = EventClasses(1 << 11);
    /// The channels that are named after events.
    pub const KEYEVENT: EventClasses = EventClasses(1 << 12);
    /// It has no letter. Only confined users have set classes, so the events of [`Self::UNSET`] go
    /// on as before, such as `set` for an increment.
    pub const EXTENDS_UNSET: EventClasses = EventClasses(1 << 13);
    /// The events of a cluster without the setting.
    pub const UNSET: EventClasses = Self::GENERIC
        .union(Self::STRING)
        .union(Self::EXPIRED)
        .union(Self::KEYSPACE)
        .union(Self::KEYEVENT);
    /// The letter `A`.
    const ALL: EventClasses = EventClasses(Self::NEW_KEY.0 - 1);

    /// # Errors
    /// With the reason, if a letter is unknown.
    pub fn parse(letters: &[u8]) -> Result<EventClasses, &'static str> {
        let class_of = |letter: u8| match LETTERS.find(char::from(letter)) {
            Some(bit) => Ok(EventClasses(1 << bit)),
            None if letter == b'A' => Ok(Self::ALL),
            None if letter == b'm' => Err("reads have no events, so 'm' is not supported"),
            None => Err("Invalid event class character. Use 'Ag$lshzxeKEtdn'."),
        };
        letters.iter().try_fold(Self::NONE, |classes, letter| Ok(classes | class_of(*letter)?))
    }

    pub const fn union(self, other: EventClasses) -> EventClasses {
        EventClasses(self.0 | other.0)
    }

    pub fn contains(self, other: EventClasses) -> bool {
        self.0 & other.0 == other.0
    }

    pub fn intersects(self, other: EventClasses) -> bool {
        self.0 & other.0 != 0
    }

    /// The events that calls must record under this setting. Generic events and those of strings
    /// go together: where a record is missing, both are guessed from the changes of the key. So is
    /// `json.set`, which the generic events must then tell apart from a rename.
    pub fn recorded(setting: Option<EventClasses>) -> EventClasses {
        let guessed = Self::GENERIC | Self::STRING;
        match setting.filter(|classes| classes.intersects(Self::KEYSPACE | Self::KEYEVENT)) {
            None => Self::NONE,
            Some(classes) if classes.intersects(guessed | Self::MODULE) => classes | guessed,
            Some(classes) => classes,
        }
    }

    /// The setting after a request for these classes.
    pub fn applied_to(
        self,
        setting: Option<EventClasses>,
        only_adds: bool,
    ) -> Option<EventClasses> {
        if !only_adds {
            return Some(self);
        }
        let present = setting.unwrap_or(Self::UNSET | Self::EXTENDS_UNSET);
        if present.contains(self) { setting } else { Some(present | self) }
    }
}

impl BitOr for EventClasses {
    type Output = EventClasses;

    fn bitor(self, other: EventClasses) -> EventClasses {
        self.union(other)
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bits = self.0;
        if self.contains(Self::ALL) {
            f.write_str("A")?;
            bits &= !Self::ALL.0;
        }
        let mut letters = LETTERS.char_indices().filter(|(bit, _)| bits & (1 << bit) != 0);
        letters.try_for_each(|(_, letter)| write!(f, "{letter}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_printed_in_the_order_of_redis() {
        for (given, printed) in [("KEA", "AKE"), ("gKE$x", "g$xKE"), ("$lshzxeKEtdg", "AKE")] {
            assert_eq!(EventClasses::parse(given.as_bytes()).unwrap().to_string(), printed);
        }
        assert_eq!(EventClasses::parse(b"g$xKE"), Ok(EventClasses::UNSET));
        assert!(EventClasses::parse(b"K\xff").is_err());
    }
}

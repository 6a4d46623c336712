//! The trace of a run: one hash of all events, to compare two runs, and optionally one line of text
//! per event.

use crate::clients::history::Moment;

#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    count: u64,
    lines: Option<Vec<String>>,
    print: bool,
}

/// The use of the lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lines {
    /// No lines are created.
    Dropped,
    Printed,
    /// Kept in memory, for tests.
    Kept,
}

impl Trace {
    pub fn new(lines: Lines) -> Trace {
        Trace {
            hash: 0x666c_6f74_696c_6c61,
            count: 0,
            lines: (lines == Lines::Kept).then(Vec::new),
            print: lines == Lines::Printed,
        }
    }

    /// Adds an event: its name and numbers to the hash, and a line if lines are used.
    pub fn note(
        &mut self,
        now: Moment,
        event: &str,
        numbers: &[u64],
        line: impl FnOnce() -> String,
    ) {
        self.count += 1;
        self.mix(now.0);
        self.bytes(event.as_bytes());
        for number in numbers {
            self.mix(*number);
        }
        if self.has_lines() {
            let line = format!("{now} {event} {}", line());
            if self.print {
                println!("{line}");
            }
            if let Some(lines) = &mut self.lines {
                lines.push(line);
            }
        }
    }

    /// Adds bytes that were sent between machines to the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.mix(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
        for byte in rest {
            self.mix(u64::from(*byte));
        }
    }

    /// Whether lines are printed or kept.
    pub fn has_lines(&self) -> bool {
        self.print || self.lines.is_some()
    }

    /// Adds a line that is not part of the hash.
    pub fn add_line(&mut self, now: Moment, line: &str) {
        if self.print {
            println!("{now} {line}");
        }
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{now} {line}"));
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The number of events.
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }

    fn mix(&mut self, number: u64) {
        self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

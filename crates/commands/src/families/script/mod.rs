//! Scripts.

/// The Lua states of one thread. No command uses them yet.
pub struct Scripts;

impl Scripts {
    pub fn new(_bytes_max: usize) -> Scripts {
        Scripts
    }

    pub fn bytes(&self) -> usize {
        0
    }
}

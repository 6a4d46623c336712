//! The Lua sandbox of Flotilla.

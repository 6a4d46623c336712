//! The Redis commands of Flotilla.

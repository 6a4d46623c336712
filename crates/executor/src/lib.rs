//! Runs the scripts and collection commands of Flotilla.

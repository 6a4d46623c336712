//! The limits of definitions and searches (docs/reference/search.md).

use std::time::Duration;

pub const NAME_BYTES_MAX: usize = 1_024;
/// The arguments of `FT.CREATE`. Each step of a search carries them.
pub const DEFINITION_BYTES_MAX: usize = 64 << 10;
/// Of one index.
pub const ALIASES_MAX: usize = 64;
pub const PREFIXES_MAX: usize = 64;
/// Of a schema, and of `RETURN`.
pub const FIELDS_MAX: usize = 1_024;
pub const DIMENSIONS_MAX: usize = 32_768;

/// The arguments of `FT.SEARCH`, with its vectors.
pub const SEARCH_BYTES_MAX: usize = 512 << 10;
/// Words, ranges and the like. The whole tags in one pair of braces count as one.
pub const CONDITIONS_MAX: usize = 1_024;
/// Each character has a bit in a state of the automaton.
pub const FUZZY_CHARACTERS_MAX: usize = 127;
/// Bounds all recursion.
pub const DEPTH_MAX: usize = 64;
pub const QUERY_VECTORS_MAX: usize = 8;
/// The sum of both numbers of `LIMIT`, and the number of `KNN`.
pub const RESULTS_MAX: usize = 1_000_000;

/// An index rejects a larger hash, because it reads each one whole.
pub const HASH_BYTES_MAX: usize = 8 << 20;
/// A hash from another shard is in the replies of its gets, in a step, and in the encoding of that.
pub const FETCHED_HASH_COPIES: usize = 3;
/// The returned values of one document.
pub const CONTENT_BYTES_MAX: usize = 16 << 20;

/// The work of a query in one segment: about a second.
pub const SEGMENT_WORK_MAX: usize = 100_000_000;
/// The memory for the terms that a query finds in the keys that it reads.
pub const SEARCH_TERM_BYTES_MAX: usize = 48 << 20;

pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// A view keeps old rows in memory and on disk for this long.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// `LOAD`, `APPLY`, `GROUPBY` and the like.
pub const CLAUSES_MAX: usize = 256;
/// The expressions and groups of one row: about 32 MB of values.
pub const ROW_WORK_MAX: usize = 4_000_000;
/// The client's node cannot pause that part of a pipeline.
pub const TABLE_WORK_MAX: usize = 50_000_000;
/// What a step gathers before it can end.
pub const GATHERED_BYTES_MAX: usize = 32 << 20;
pub const SPLIT_ITEMS_MAX: usize = 100_000;
pub const TIME_FORMAT_BYTES_MAX: usize = 1_024;
/// As in Redis.
pub const CURSOR_IDLE_MAX: Duration = Duration::from_secs(300);

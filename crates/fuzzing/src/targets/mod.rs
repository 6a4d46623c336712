//! The targets, grouped by the crate of the decoder.

mod api;
mod backup;
mod call;
mod collection;
mod json;
mod lines;
mod lua;
mod node;
mod pubsub;
mod redis;
mod search;
mod server;
mod storage;

use crate::Target;

pub const TARGETS: &[Target] = &[
    Target { name: "key_path", run: api::key_path, seeds: api::key_path_seeds },
    Target { name: "query", run: api::query, seeds: api::query_seeds },
    Target { name: "cursor", run: api::cursor, seeds: api::cursor_seeds },
    Target { name: "etag", run: api::etag, seeds: api::etag_seeds },
    Target { name: "json_answers", run: api::json_answers, seeds: api::json_answers_seeds },
    Target { name: "batch", run: api::batch, seeds: api::batch_seeds },
    Target { name: "call", run: call::call, seeds: call::call_seeds },
    Target { name: "redis", run: redis::commands, seeds: redis::commands_seeds },
    Target { name: "redis_reply", run: redis::reply, seeds: redis::reply_seeds },
    Target { name: "client_query", run: redis::client_query, seeds: redis::client_query_seeds },
    Target { name: "json_document", run: json::document, seeds: json::document_seeds },
    Target { name: "json_path", run: json::path, seeds: json::path_seeds },
    Target { name: "json_command", run: json::command, seeds: json::command_seeds },
    Target { name: "index_definition", run: search::definition, seeds: search::definition_seeds },
    Target { name: "search_query", run: search::query, seeds: search::query_seeds },
    Target { name: "search_pipeline", run: search::pipeline, seeds: search::pipeline_seeds },
    Target { name: "search_expression", run: search::expression, seeds: search::expression_seeds },
    Target { name: "search_hash", run: search::hash, seeds: search::hash_seeds },
    Target { name: "search_stems", run: search::stems, seeds: search::stem_seeds },
    Target { name: "search_segment", run: search::segment, seeds: search::segment_seeds },
    Target { name: "lua_script", run: lua::script, seeds: lua::script_seeds },
    Target { name: "lua_cjson", run: lua::cjson, seeds: lua::cjson_seeds },
    Target { name: "lua_cmsgpack", run: lua::cmsgpack, seeds: lua::cmsgpack_seeds },
    Target { name: "lua_struct", run: lua::structs, seeds: lua::structs_seeds },
    Target { name: "lua_pattern", run: lua::pattern, seeds: lua::pattern_seeds },
    Target { name: "ndjson_line", run: lines::ndjson_line, seeds: lines::ndjson_line_seeds },
    Target { name: "import_file", run: lines::import_file, seeds: lines::import_file_seeds },
    Target { name: "backup", run: backup::backup, seeds: backup::backup_seeds },
    Target { name: "archive", run: backup::archive, seeds: backup::archive_seeds },
    Target { name: "log_record", run: storage::log_record, seeds: storage::log_record_seeds },
    Target { name: "log_recovery", run: storage::log_recovery, seeds: storage::log_recovery_seeds },
    Target { name: "log_sectors", run: storage::log_sectors, seeds: storage::log_sectors_seeds },
    Target { name: "table_block", run: storage::table_block, seeds: storage::table_block_seeds },
    Target { name: "mutations", run: node::mutations, seeds: node::mutations_seeds },
    Target { name: "rows", run: node::rows, seeds: node::rows_seeds },
    Target { name: "collection", run: collection::rows, seeds: collection::rows_seeds },
    Target { name: "snapshot_chunk", run: node::snapshot_chunk, seeds: node::snapshot_chunk_seeds },
    Target { name: "pubsub", run: pubsub::messages, seeds: pubsub::messages_seeds },
    Target { name: "control", run: node::control, seeds: node::control_seeds },
    Target { name: "node_state", run: node::node_state, seeds: node::node_state_seeds },
    Target { name: "peer_message", run: node::peer_message, seeds: node::peer_message_seeds },
    Target { name: "peer_frames", run: server::peer_frames, seeds: server::peer_frames_seeds },
    Target { name: "handshake", run: server::handshake, seeds: server::handshake_seeds },
    Target { name: "join", run: server::join, seeds: server::join_seeds },
];

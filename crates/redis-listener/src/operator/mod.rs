//! The tools of operators (docs/operations/redis-tools.md).
//!
//! | Module | Content |
//! |---|---|
//! | `observer` | reports the commands of one connection to the others |
//! | `clients`, `buffers` | `CLIENT LIST`, `KILL` and `UNBLOCK`, over all nodes |
//! | `monitor`, `slow_log`, `redaction` | `MONITOR`; `SLOWLOG`; the words that they show |
//! | `statistics`, `key_count`, `expiring` | `INFO`; its counts of keys and of deadlines |
//! | `memory`, `rates`, `absent_features` | its memory; its rates; its fields that never change |
//! | `settings`, `users` | `CONFIG`; `ACL` |

mod absent_features;
mod buffers;
mod clients;
mod expiring;
mod key_count;
mod memory;
mod monitor;
mod observer;
mod rates;
mod redaction;
pub(super) mod settings;
mod slow_log;
pub(super) mod statistics;
mod users;

pub(super) use buffers::Buffers;
pub(super) use clients::{Addresses, Listed, client_id};
pub(super) use expiring::count_on_demand;
pub(super) use observer::Observer;
pub(super) use rates::Rates;

use clients::Clients;
use expiring::ExpiringKeys;
use flotilla_api::redis::Value;
use flotilla_commands::OperatorCommand;
use flotilla_host::memory::HostMemory;
use flotilla_listener::redis_metrics::RedisMetrics;
use flotilla_redis::User;
use key_count::KeyCount;
use monitor::Monitors;
use slow_log::SlowLog;
use std::sync::{Arc, Mutex, MutexGuard};

/// The state that all threads share.
pub(super) struct SharedTools {
    pub(super) clients: Arc<Clients>,
    key_count: KeyCount,
    expiring: ExpiringKeys,
    monitors: Monitors,
    slow_log: SlowLog,
    /// The memory of the machine, or the limit of the container. 0 if it is unknown.
    system_memory_bytes: u64,
    /// The counters at the last `CONFIG RESETSTAT`. Those of Prometheus never go back.
    baseline: Mutex<Baseline>,
}

#[derive(Default)]
struct Baseline {
    metrics: RedisMetrics,
    expired_keys: u64,
}

impl SharedTools {
    /// `share` is the memory of each tool.
    pub(super) fn new(share: usize) -> SharedTools {
        SharedTools {
            clients: Arc::default(),
            key_count: KeyCount::default(),
            expiring: ExpiringKeys::default(),
            monitors: Monitors::new(share),
            slow_log: SlowLog::new(share),
            system_memory_bytes: HostMemory::read().limit_bytes().unwrap_or_default(),
            baseline: Mutex::default(),
        }
    }
}

/// The user has the rights for the call.
async fn run(
    call: OperatorCommand,
    observer: &mut Observer<'_>,
    user: &mut dyn User,
) -> Result<Value, Value> {
    let server = observer.server;
    let tools = &server.shared.tools;
    let audited = match call {
        OperatorCommand::Clients(query) => {
            return server
                .service
                .admit_reply(clients::ask_all_nodes(*query, observer, user).await?);
        }
        OperatorCommand::Acl(call) => return users::run(*call, server, user).await,
        OperatorCommand::WhoAmI => return Ok(Value::bulk(user.name())),
        OperatorCommand::ReadSlowLog(count) => {
            return server.service.admit_reply(tools.slow_log.latest(count));
        }
        OperatorCommand::CountSlowLog => return Ok(Value::Integer(tools.slow_log.count() as i64)),
        OperatorCommand::ClearSlowLog => {
            tools.slow_log.clear();
            "slowlog|reset"
        }
        OperatorCommand::Monitor => {
            observer.start_monitor();
            "monitor"
        }
        OperatorCommand::Configure(ref changes) => {
            settings::set(changes, &user.caller().rights, server).await?;
            "config|set"
        }
        OperatorCommand::ResetStatistics => {
            let metrics = server.options.redis_metrics.sum();
            let expired_keys = server.node.expired_keys();
            *lock(&tools.baseline) = Baseline { metrics, expired_keys };
            "config|resetstat"
        }
    };
    user.audit(audited, 200);
    Ok(Value::OK)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}

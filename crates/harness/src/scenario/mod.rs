//! Runs that do not combine clients with a fault.

pub mod apps;
pub mod archive;
pub mod browser;
pub mod bulk;
pub mod cold;
pub mod compare_etcd;
pub mod compare_redis;
pub mod compare_types;
pub mod costs;
pub mod dashboard;
pub mod failover;
pub mod health;
pub mod idle;
pub mod large_set;
pub mod limits;
pub mod logins;
pub mod many_keys;
pub mod mass_expiry;
pub mod pairs;
pub mod pressure;
pub mod redis_pressure;
pub mod scan;
pub mod search;
pub mod size;
pub mod starts;
pub mod watchers;

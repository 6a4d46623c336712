//! The categories of commands, as in Redis 8.8. Most follow from the group and the flags of a
//! command. A test of the binary compares all of them with a real server.

use crate::{Command, Flags};

/// The last ones belong to types and modules of Redis that have no command here.
pub(crate) const CATEGORIES: &str = "keyspace read write set sortedset list hash string bitmap \
    hyperloglog geo stream pubsub admin fast slow blocking dangerous connection transaction \
    scripting json search array bloom cuckoo cms topk tdigest timeseries";

/// Rules may name these commands of Redis, although most do not exist here. Any other name is a
/// mistake, which could leave a command allowed.
const OTHER_COMMANDS: &str = "acl|dryrun acl|genpass acl|load acl|log arcount ardel ardelrange \
    arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring \
    arscan arseek arset asking client|pause client|reply client|unpause \
    cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|count-failure-reports \
    cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslots cluster|forget \
    cluster|getkeysinslot cluster|links cluster|meet cluster|migration cluster|myshardid \
    cluster|replicas cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch \
    cluster|setslot cluster|slaves cluster|slot-stats cluster|syncslots command|getkeysandflags \
    config|rewrite debug dump failover hotkeys hotkeys|get hotkeys|help hotkeys|reset \
    hotkeys|start hotkeys|stop latency|doctor latency|graph latency|history \
    latency|reset lolwut memory|doctor memory|malloc-stats memory|purge memory|stats migrate \
    module|load module|loadex module|unload pfdebug pfselftest psync replconf replicaof restore \
    restore-asking script|debug shutdown slaveof swapdb sync trimslots vadd vcard vdim vemb \
    vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim xcfgset xidmprecord \
    xnack";

pub(crate) fn is_category(name: &str) -> bool {
    CATEGORIES.split(' ').any(|known| known == name)
}

pub(super) fn is_command(name: &str) -> bool {
    Command::named(name.as_bytes()).is_some()
        || OTHER_COMMANDS.split(' ').any(|known| known == name)
}

impl Command {
    pub(crate) fn has_category(&self, category: &str) -> bool {
        match category {
            "read" => self.is_read_only() && !self.has(Flags::RUNS_SCRIPT),
            "write" => self.has(Flags::WRITE),
            "fast" => self.has(Flags::FAST) || self.name == "dbsize",
            "slow" => !self.has_category("fast"),
            "blocking" => self.has(Flags::BLOCKING) || self.is_wait(),
            "admin" => self.is_admin_in_redis(),
            "dangerous" => {
                self.is_admin_in_redis()
                    || self.has(Flags::FLUSH | Flags::KEY_PATTERNS)
                    || matches!(self.name, "keys" | "info" | "ft.dropindex")
            }
            "list" | "set" | "sortedset" if self.has(Flags::KEY_PATTERNS) => true,
            _ => self.subject() == Some(category),
        }
    }

    fn is_wait(&self) -> bool {
        matches!(self.name, "wait" | "waitaof")
    }

    /// Here, some of these commands show any user its own part, so they lack [`Flags::ADMIN`].
    fn is_admin_in_redis(&self) -> bool {
        match self.name {
            "bgrewriteaof" | "bgsave" | "client|kill" | "client|list" | "client|no-evict"
            | "config|get" | "config|set" | "lastsave" | "latency|histogram" | "latency|latest"
            | "module|list" | "role" | "save" => true,
            "script|flush" => false,
            _ => self.has(Flags::ADMIN),
        }
    }

    /// The category of the data or the feature that it works with.
    fn subject(&self) -> Option<&'static str> {
        let container = self.name.split('|').next().unwrap_or_default();
        if self.is_wait() || matches!(container, "command" | "readonly" | "readwrite") {
            return Some("connection");
        }
        if self.has(Flags::FLUSH) || self.name == "dbsize" {
            return Some("keyspace");
        }
        if self.has(Flags::CONTAINER | Flags::KEY_PATTERNS)
            || container == "memory"
            || self.name == "pubsub|help"
        {
            return None;
        }
        Some(match self.group {
            "generic" => "keyspace",
            "sorted-set" => "sortedset",
            "transactions" => "transaction",
            group => group,
        })
    }
}

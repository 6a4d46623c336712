//! The settings that clients expect to be equal on all nodes. Each is a flag of the node, and a
//! cluster stores those of [`ClientSettings`] when it is created.

use crate::{MASTER_NAME_DEFAULT, ServerConfig};
use flotilla_control::ClientSettings;

/// Each with its value on a node without the flag, in a cluster that stores no settings.
pub const SHARED_SETTINGS: [(&str, &str); 10] = [
    ("insecure", "false"),
    ("require-credentials", "false"),
    ("scripts", "all"),
    ("value-bytes-max", "8388608"),
    ("replace-after", "300s"),
    ("resp-cluster", "true"),
    ("strict-ping", "false"),
    ("parallel-pipelines", "false"),
    ("sentinel-master-name", MASTER_NAME_DEFAULT),
    ("sentinel-replicas", "true"),
];

impl ServerConfig {
    /// What a cluster stores if this node creates it.
    pub fn client_settings_of_new_cluster(&self) -> ClientSettings {
        let defaults = ClientSettings {
            has_cluster_commands: false,
            has_strict_ping: true,
            ..defaults_of_earlier_clusters()
        };
        self.client_settings(Some(&defaults))
    }

    /// The settings of this node, in a cluster that has stored these.
    pub fn client_settings(&self, stored: Option<&ClientSettings>) -> ClientSettings {
        let cluster = stored.cloned().unwrap_or_else(defaults_of_earlier_clusters);
        let own = &self.remembered;
        ClientSettings {
            has_cluster_commands: own.resp_cluster.unwrap_or(cluster.has_cluster_commands),
            has_strict_ping: own.strict_ping.unwrap_or(cluster.has_strict_ping),
            master_name: own.sentinel_master_name.clone().unwrap_or(cluster.master_name),
            lists_replicas: own.sentinel_replicas.unwrap_or(cluster.lists_replicas),
        }
    }

    /// The values of those that have an effect on this node.
    pub fn shared_settings(&self, clients: &ClientSettings) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            ("insecure", self.is_insecure.to_string()),
            ("scripts", format!("{:?}", self.scripts).to_lowercase()),
            ("value-bytes-max", self.limits.value_bytes_max.0.to_string()),
            ("replace-after", format!("{}s", self.replace_after.unwrap_or_default().as_secs())),
        ];
        if !self.requires_tls {
            settings.push(("require-credentials", self.require_credentials.to_string()));
        }
        let [cluster, ping, master_name, replicas] = named_values(clients);
        if self.redis.is_some() {
            let pipelines = ("parallel-pipelines", self.has_parallel_pipelines.to_string());
            settings.extend([cluster, ping, pipelines]);
        }
        if self.sentinel.is_some() {
            settings.extend([master_name, replicas]);
        }
        settings
    }
}

/// The clients of a cluster from before format level 7 rely on these.
fn defaults_of_earlier_clusters() -> ClientSettings {
    ClientSettings {
        has_cluster_commands: true,
        has_strict_ping: false,
        master_name: MASTER_NAME_DEFAULT.to_owned(),
        lists_replicas: true,
    }
}

/// Under the names of their flags.
pub fn named_values(settings: &ClientSettings) -> [(&'static str, String); 4] {
    [
        ("resp-cluster", settings.has_cluster_commands.to_string()),
        ("strict-ping", settings.has_strict_ping.to_string()),
        ("sentinel-master-name", settings.master_name.clone()),
        ("sentinel-replicas", settings.lists_replicas.to_string()),
    ]
}

/// The flags that give a new node these settings, in a cluster that has the `stored` ones.
pub fn shared_flags(settings: &[(&str, String)], stored: &[(&str, String)]) -> Vec<String> {
    let stored = stored.iter().map(|(name, value)| (*name, value.as_str()));
    let without_flags = Vec::from_iter(stored.chain(SHARED_SETTINGS));
    let mut flags = Vec::new();
    for (name, value) in settings {
        let default = without_flags.iter().find(|(other, _)| other == name);
        match (default.map(|(_, default)| *default), value.as_str()) {
            (Some(default), value) if default == value => {}
            (Some("false"), "true") => flags.push(format!("--{name}")),
            _ => flags.push(format!("--{name}={value}")),
        }
    }
    flags
}

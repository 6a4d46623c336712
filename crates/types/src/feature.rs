//! The features that a cluster may use only after its upgrade from the previous release has ended
//! (decision 22). Each release deletes those of the one before.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// A message belongs to the database that its publisher has selected.
    MessageDatabases,
    /// Both replicas of a group of two vote.
    SecondVoter,
    /// A join token can admit a limited number of nodes.
    CountedJoinTokens,
    /// Users can have passwords, a CA, and rules for commands and channels.
    UserRules,
    /// A batch may have all gets of a long pipeline, which keeps their order.
    OrderedPipelines,
    /// Nodes end the writes of a client that has waited and closed, also without a fault.
    WaitedDepartures,
    /// The last id of a single backup has the limits of databases, and the users.
    BackupLimits,
    /// A new cluster stores its settings for Redis clients.
    ClientSettings,
    /// Searches have dialect 1, scores from the whole index, and exact sort values.
    RedisSearches,
    /// Reads and edits can name a part of a value, and an edit writes only the changed chunks.
    PartsOfValues,
}

impl Feature {
    /// The first format level that has it.
    pub const fn level(self) -> u32 {
        match self {
            Feature::MessageDatabases
            | Feature::SecondVoter
            | Feature::CountedJoinTokens
            | Feature::UserRules
            | Feature::OrderedPipelines
            | Feature::WaitedDepartures
            | Feature::BackupLimits
            | Feature::ClientSettings
            | Feature::RedisSearches
            | Feature::PartsOfValues => 7,
        }
    }

    pub const fn is_allowed_at(self, format_level: u32) -> bool {
        format_level >= self.level()
    }

    /// The error at an earlier level. `subject` needs the feature, such as "this command".
    pub fn refusal(self, subject: &str) -> String {
        format!(
            "{subject} needs format level {}: upgrade all nodes, then run `flotilla cluster \
             finish-upgrade`",
            self.level()
        )
    }
}

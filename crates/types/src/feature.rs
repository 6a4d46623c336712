//! The features that a cluster may use only from some format level on (decision 22).

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Calls for executors, questions for all nodes, and reservations of keys.
    Calls,
    /// Collections, and spaces other than database 0.
    Spaces,
    /// Shards refuse the transactions of removed nodes.
    Fences,
    /// Entries limit the bytes that they may copy.
    RewriteLimits,
    /// Reports name the shards whose clocks are ahead.
    ClockReports,
    /// Nodes send frequent heartbeats only to their partners.
    Partners,
    /// Nodes get the changes of the control state instead of whole copies.
    ControlChanges,
    /// The store compresses its tables.
    Compression,
    /// Writes carry tickets, and shards keep their results.
    Sessions,
    /// Shards remember their last removals, for `WATCH` of an absent key.
    RecentRemovals,
    /// Slow calls renew their reservations, and leaders keep the cursors of scans in scripts.
    LongCalls,
    /// Each sector of the Raft log has its own checksum.
    SectorChecksums,
    /// A replica that may have forgotten votes or entries asks the other voters first.
    UnsureReplicas,
    /// Reports name the hottest keys of hot slots.
    HotKeys,
    /// Large range removals leave detached pages and stale index entries, which are freed later.
    DeferredRemovals,
    /// The cursors of `HSCAN`, `SSCAN` and `ZSCAN` have at most ten digits.
    ShortCursors,
    /// One request carries many gets of a shard.
    GetBatches,
    /// The fields of hashes have their own deadlines.
    FieldDeadlines,
    /// The cluster stores libraries of functions.
    Functions,
    /// Commands name their keyspace events, and the cluster stores which events are wanted.
    CommandEvents,
    /// Nodes tell each other their Sentinel addresses.
    Sentinels,
    /// Backups and restores that do not end.
    Archives,
    /// Each segment of the Raft log shows whether it has a successor.
    ContinuedSegments,
    /// A session keeps the other results of a transaction that has read a large value.
    PartialResults,
    /// The new shard of a split is founded again if it has lost a founder.
    Refounding,
    /// The source of a migration checks the number of its target's voters.
    CheckedReleases,
    /// A node may replace the member at its address, whatever their names.
    ReplacementByAddress,
    /// Sentinels tell each other which clients expect replicas.
    SentinelRoles,
    /// Heartbeats measure round trips, and tell whether their sender hears the receiver.
    Echoes,
    /// A node relays the scans of a node that does not reach the leader.
    RelayedScans,
    /// Nodes report their probes, and the control state has verdicts on them.
    Verdicts,
    /// The control state names the nodes and zones that should lead.
    LeaderPreference,
    /// Leaders tell their followers which entries another member still needs.
    NeededEntries,
    /// A snapshot has several chunks in flight.
    SnapshotWindows,
    /// A call names the key whose leader runs it.
    CallRoutes,
    /// Each archive has its own record, and its files can store the differences of pages.
    NamedArchives,
    /// Databases have counted bytes, limits and their own users.
    DatabaseSettings,
    /// Leaders refuse writes that have waited in a link, and learn which clients have given up.
    Departures,
    /// The number of replicas can change.
    ReplicaSetting,
    /// Reports say how late the loop of their node runs.
    LoopDelays,
    /// Nodes name their hottest keys on request.
    HotKeyQuestions,
    /// Reservations have ages, and busy keys have homes.
    Ages,
    /// A call marks the commands that a pipeline has joined, and an edit has several ranges.
    JoinedCalls,
    /// A node says when its merges hold writes back.
    MergeBacklogs,
    /// The log keeps more entries than an earlier release expects at its start.
    LongLogs,
    /// A single write can ask to pass a quota, and users can have the right to exceed one.
    BeyondQuotas,
    /// Nodes tell each other why the writers of a cache wait.
    BrakeReports,
    /// The points of an archive count the keys of each database.
    CountedPoints,
    /// A snapshot names its size, and nodes report the copies that do not fit on their disks.
    SizedCopies,
    /// The pop of a woken client can have a route.
    RoutedPops,
    /// The plain sets of several connections share one request and one item of an entry.
    PutBatches,
    /// The minimum number of shards can change, and a cluster with a minimum of one is compact.
    ShardSetting,
    /// Entries raise the limits of a shard with many slots.
    LimitFactors,
    /// A transaction amends a string that it has written, and its shard writes the rows once.
    Amendments,
    /// Commits patch pages, and the digest covers only the key and the checksum of a page.
    CheapPages,
    /// Tables have whole filters, which an earlier release would read again for each get.
    WholeFilters,
    /// Keys can hold JSON documents.
    Documents,
    /// Indexes have definitions, and leaders keep views for searches.
    Search,
    /// Executors know the commands and options of Redis 8 for strings and streams.
    Redis8Commands,
    /// Reports name the address of their node's Sentinel.
    SentinelAddresses,
    /// A message belongs to the database that its publisher has selected.
    MessageDatabases,
    /// Both replicas of a group of two vote.
    SecondVoter,
    /// A join token can admit a limited number of nodes.
    CountedJoinTokens,
    /// A batch may have all gets of a long pipeline, which keeps their order.
    OrderedPipelines,
    /// Nodes end the writes of a client that has waited and closed, also without a fault.
    WaitedDepartures,
    /// The last id of a single backup has the limits of databases.
    BackupLimits,
}

impl Feature {
    /// The first format level that has it.
    pub const fn level(self) -> u32 {
        match self {
            Feature::Calls
            | Feature::Spaces
            | Feature::Fences
            | Feature::RewriteLimits
            | Feature::ClockReports
            | Feature::Partners
            | Feature::ControlChanges
            | Feature::Compression => 2,
            Feature::Sessions
            | Feature::RecentRemovals
            | Feature::LongCalls
            | Feature::SectorChecksums
            | Feature::UnsureReplicas
            | Feature::HotKeys
            | Feature::DeferredRemovals
            | Feature::ShortCursors
            | Feature::GetBatches
            | Feature::FieldDeadlines
            | Feature::Functions
            | Feature::CommandEvents
            | Feature::Sentinels
            | Feature::Archives => 3,
            Feature::ContinuedSegments
            | Feature::PartialResults
            | Feature::Refounding
            | Feature::CheckedReleases
            | Feature::ReplacementByAddress
            | Feature::SentinelRoles
            | Feature::Echoes
            | Feature::RelayedScans
            | Feature::Verdicts
            | Feature::LeaderPreference
            | Feature::NeededEntries
            | Feature::CallRoutes
            | Feature::NamedArchives
            | Feature::DatabaseSettings
            | Feature::SnapshotWindows => 4,
            Feature::Departures
            | Feature::ReplicaSetting
            | Feature::LoopDelays
            | Feature::HotKeyQuestions
            | Feature::Ages
            | Feature::JoinedCalls
            | Feature::MergeBacklogs
            | Feature::LongLogs
            | Feature::BeyondQuotas
            | Feature::BrakeReports
            | Feature::CountedPoints => 5,
            Feature::SizedCopies
            | Feature::Documents
            | Feature::Search
            | Feature::Redis8Commands
            | Feature::SentinelAddresses
            | Feature::RoutedPops
            | Feature::PutBatches
            | Feature::ShardSetting
            | Feature::LimitFactors
            | Feature::Amendments
            | Feature::CheapPages
            | Feature::WholeFilters => 6,
            Feature::MessageDatabases
            | Feature::SecondVoter
            | Feature::CountedJoinTokens
            | Feature::OrderedPipelines
            | Feature::WaitedDepartures
            | Feature::BackupLimits => 7,
        }
    }

    pub const fn is_allowed_at(self, format_level: u32) -> bool {
        self.level() <= 6 || format_level >= self.level()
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

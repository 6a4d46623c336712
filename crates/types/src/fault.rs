//! Bugs that the simulation plants, one at a time, to prove that its checkers find them.

crate::listed_enum! {
    /// A planted bug, or damage that the nodes must repair.
    pub enum PlantedFault {
        /// The node reports log writes as synced before they are.
        AcknowledgeBeforeSync,
        /// A sync counts although an earlier one is still running.
        SyncReportedOutOfOrder,
        /// A sync that fails beside other syncs counts as a success.
        FailedSyncMissed,
        /// The log does not contain term and vote.
        VoteNotPersisted,
        /// A lone voter sends messages before their term or vote is synced.
        LoneVoterSendsBeforeSync,
        /// A leader serves reads before it committed an entry of its own term.
        ReadBeforeOwnTermEntry,
        /// A leadership check ends when it is repeated, so late answers do not count.
        LateConfirmationIgnored,
        /// A peer counts as reachable while it is heard, although it hears nothing.
        HeardPeerTrusted,
        /// Only a node with a replica of the shard finds a relay.
        RelayNeedsReplica,
        /// A leadership check confirms a read that arrived after the check started.
        ReadAnsweredByEarlierRound,
        /// A leader serves reads without checking that it still leads.
        ReadFromFormerLeader,
        /// The same for the answer to a write without an effect.
        NoEffectNotConfirmed,
        /// A write counts as one without an effect although an earlier write of its key is not
        /// applied yet.
        NoEffectIgnoresUnapplied,
        /// The log is purged before the checkpoint with the entries is finished.
        PurgeBeforeCheckpoint,
        /// A crash during a checkpoint leaves new state rows with old data rows.
        TornCheckpoint,
        /// After a restart, the node applies the last applied entries again.
        ApplyTwiceAfterRestart,
        /// Recovery truncates the log at the first bad record, even below the sync mark.
        CutBelowSyncMark,
        /// A wiped or damaged replica returns under its old replica id.
        ReseedUnderOldReplicaId,
        /// A replica that may have lost votes or entries starts like any other.
        UnsureStartsAsSure,
        /// An unsure replica continues after its first answer.
        UnsureAsksOneVoter,
        /// An unsure replica does not move past the terms in its answers.
        UnsureKeepsItsTerm,
        /// An unsure replica compares a candidate's log only with its own.
        UnsureVotesByOwnLog,
        /// An unsure replica does not vote even when it has all answers.
        UnsureNeverVotes,
        /// A write that a power loss has torn makes the replicas unsure.
        TornIsUnsure,
        /// A replica acknowledges a snapshot before its rows are durable.
        SnapshotSwitchedBeforeDurable,
        /// A node resends a forwarded write whose reply was lost.
        ForwardedWriteSentAgain,
        /// The puts of a batch that a shard has refused are acknowledged.
        RefusedBatchAcknowledged,
        /// A batch does not end when one of its clients leaves.
        BatchOutlivesClient,
        /// A snapshot does not contain the table of idempotency keys.
        TableNotInSnapshot,
        /// A node takes the first time that the control leader sent for the present one.
        StaleTime,
        /// A put keeps the deadline of the old value.
        PutKeepsDeadline,
        /// A delete whose condition is false deletes the key anyway.
        RefusedDeleteDeletes,
        /// A replica that moved away stays on its node.
        RemovedReplicaStays,
        /// Nodes still accept the key of a removed node.
        RemovedKeyAccepted,
        /// A coordinator aborts a transaction because a participant does not answer.
        AbortOnSilence,
        /// A shard prepares a transaction after it has answered that it never will.
        LatePrepare,
        /// The row of a committed transaction is deleted while another shard is still prepared.
        DeleteEarly,
        /// The rows of a transaction are deleted while its coordinator may still ask for the
        /// outcome.
        DeleteBeforeAnswer,
        /// A prepare is sent again after silence.
        ResendPrepare,
        /// A get does not wait for a prepared transaction.
        ReadIgnoresLock,
        /// A get passes a transaction whose decision is proposed, as writes do.
        ReadPassesDecidedHolder,
        /// A scan does not wait for a prepared transaction.
        ScanIgnoresLock,
        /// A snapshot does not contain the rows of transactions.
        RowsNotInSnapshot,
        /// An expired key is deleted although a prepared transaction uses it.
        KeyExpiresWhileLocked,
        /// A cache chooses its victims in the next database.
        EvictionFromWrongDatabase,
        /// An eviction deletes a key that was written after the leader chose it.
        EvictionIgnoresVersion,

        /// A transaction with a known idempotency key runs again.
        RetryIgnoresRecord,
        /// A watch request waits although the history has changes for it.
        WaitWithoutCheck,
        /// A watch starts at the position of a leader that no quorum has confirmed.
        StartNotConfirmed,
        /// Changes of listed keys are skipped until the list of their shard is complete.
        ListedChangesSkipped,
        /// A page of a list is sent without the changes up to its position.
        PageBeforeChanges,
        /// A history answers for positions before its start.
        HistoryClaimsMore,
        /// The id of an event covers later events of the same reply.
        IdAheadOfEvents,
        /// A restore point comes from one reading of the shards.
        OneReading,
        /// A restore point does not wait for prepared transactions.
        PreparedIgnored,
        /// A backup keeps the earlier keys of a shard whose position has expired.
        ExpiredKeysKept,
        /// A backup has changes from after its restore point.
        ChangesAfterPoint,
        /// A continuous backup writes a point before all changes up to it.
        PointBeforeChanges,
        /// A standby loads files after the last stored point.
        LoadsPastPoint,
        /// A shard loads the blocks of a restore in any order.
        BlocksNotChecked,
        /// A shard accepts writes while it is restored.
        WriteDuringRestore,
        /// A restore does not raise the version counter.
        VersionNotRaised,
        /// The target of a migration opens before the source has released the slots.
        OpenWithoutRelease,
        /// A target does not take over the source's version counter.
        VersionNotCopied,
        /// A target that copies again keeps the rows of its first try.
        OldRowsKept,
        /// A shard applies writes for slots that it does not own.
        SlotsNotChecked,
        /// A scan returns rows of slots that the shard does not own.
        ScanShowsForeignRows,
        /// A migration leaves the results of idempotent requests behind.
        ResultsNotCopied,
        /// A source releases slots with keys of prepared transactions.
        ReleaseIgnoresLocks,
        /// A watch continues at the target before it has read up to the release.
        WatchSkipsToTarget,
        /// A new shard has a single voter when it takes over the slots.
        OpenWithFewerVoters,
        /// A node ignores a gap in the changes of the control state.
        ControlChangeSkipped,
        /// A call returns an error before its checks have held.
        ErrorWithoutChecks,
        /// A commit has no check for a key that was read as absent.
        AbsentKeyNotChecked,
        /// A page is used although its parent has another checksum.
        PageChecksumIgnored,
        /// A commit changes pages without writing their head.
        HeadNotRewritten,
        /// An expired head is deleted without a garbage marker.
        NoMarkerAfterExpiry,
        /// A renamed head leaves a garbage marker.
        MarkerAfterRename,
        /// The source of a migration writes garbage markers for the heads that have moved.
        MarkerByMigration,
        /// Pages are deleted without a check of their marker.
        SweepWithoutCheck,
        /// The watch of a blocked client starts without listing its key.
        WatchWithoutList,
        /// A key is no longer ready after a try that failed.
        KeyNotReadyAfterFailedTry,
        /// A message is published before the rest of its call commits.
        MessageBeforeCommit,
        /// Reservations follow neither their ages nor the order of shards.
        ReservationsOutOfOrder,
        /// A refused commit waits for its keys while its reservation keeps others.
        CommitWaitsWithReservation,
        /// A pipelined read runs beside an earlier write of its key.
        ReadOvertakesWrite,
        /// Pipelined calls with keys of several shards run beside each other.
        DependentCallsDivided,
        /// The shards of a pipeline that writes work in parallel, although it must keep its order.
        PipelineWritesInParallel,
        /// The same for a pipeline that only reads.
        PipelineReadsInParallel,
        /// A `MULTI` that runs as a call does not check its watched keys.
        WatchedKeysNotSent,
        /// A node that has missed changes keeps the connections of caching clients.
        TrackersNotClosed,
        /// The keys that a caching client reads in `MULTI` are not tracked.
        MultiNotTracked,
        /// A key that one commit creates and removes does not count as written.
        TransientKeyIgnored,
        /// A blocked client is served after it has disconnected.
        DisconnectIgnored,
        /// A pop is sent after its client has left.
        AbandonedPopSent,
        /// A write is sent after a fault, although its client has left.
        AbandonedWriteSent,
        /// A leader accepts a write that has waited in a cut link.
        LateWriteAccepted,
        /// A leader keeps a waiting write although it has lost the node of its client.
        WorkOutlivesSender,
        /// A shard accepts a ticket after it has answered that it never will.
        CancelledTicketAccepted,
        /// A shard answers that a call had no effect although its commit is prepared.
        PreparedTicketIgnored,
        /// A shard answers that a write had no effect although it may have dropped the result.
        ResultsForgottenSilently,
        /// A node gets the result of a write from before its restart.
        RunIgnored,
        /// A ticket declares attempts as done for which its node still waits.
        DoneTooHigh,
        /// The rows of a shard lack the results of its sessions.
        SessionNotInCheckpoint,
        /// An absent watched key may have been written if it has expired since.
        ExpiredRowIgnored,
        /// An absent watched key may have been written if the shard has forgotten its removal.
        ForgottenRemovalsIgnored,
        /// The removal of a row that had expired before `WATCH` counts as a write.
        VersionOfRemovalNoted,
        /// A search trusts the views of its first round.
        SearchInOneRound,
        /// A search only asks whether a second reading of each shard would be equal.
        SearchComparesResults,
        /// A search checks the new values of writes, but not the ones that they replace.
        SearchChecksOnlyNewValues,
        /// A write that replaces a value does not mark its key for the indexer.
        RewriteNotMarked,
        /// The cleanup after a migration does not mark the keys that it deletes.
        CleanupNotMarked,
        /// The indexer takes the keys of other slots for absent.
        IndexerHidesForeignKeys,
        /// A step of the indexer applies although another one has changed its index since its view.
        StepIgnoresSerial,
        /// The indexer leaves the entry of a key's earlier value.
        OldEntryKept,
        /// The indexer takes a key with a new deadline for unchanged.
        DeadlineNotIndexed,
        /// A merge of segments forgets the entries that were deleted since its start.
        MergeForgetsDeletes,
        /// A search trusts the entries of marked keys.
        MarkedKeysNotHidden,
        /// A search trusts the entries of keys that have expired.
        ExpiredEntriesNotHidden,
        /// A search trusts the entries of keys in other slots.
        ForeignSlotsNotHidden,
        /// The store of one replica loses a row. Not a bug of the node, which must repair it.
        RowLost,
        /// A row of one replica and its checksum change. The node must repair this too.
        RowChanged,
    }
}

impl PlantedFault {
    /// Whether planted bugs take effect. Only the simulation enables the feature, so the compiler
    /// removes them from releases.
    pub const ENABLED: bool = cfg!(feature = "planted-bugs");

    /// Whether this is damage that the nodes must repair, not a bug of theirs.
    pub fn is_to_be_healed(self) -> bool {
        matches!(self, PlantedFault::RowLost | PlantedFault::RowChanged)
    }
}

/// Runs `$wrong` if the simulation has planted the [`PlantedFault`] named `$bug`.
///
/// `$holder` is any value with a method `has_fault(PlantedFault) -> bool`. Use the macro as a
/// statement of its own: without that statement, the code must be the correct code.
///
/// ```text
/// planted_bug!(cx, ReadBeforeOwnTermEntry, return true);
/// ```
#[macro_export]
macro_rules! planted_bug {
    ($holder:expr, $bug:ident, $wrong:expr) => {
        if $crate::PlantedFault::ENABLED && $holder.has_fault($crate::PlantedFault::$bug) {
            $wrong;
        }
    };
}

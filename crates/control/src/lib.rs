//! The control group: its state machine, and pure functions that plan changes.
//!
//! The control group stores the desired members of each group. The Raft configuration of a group
//! has the actual members. The planner of the control leader changes the desired members, and the
//! leader of each group changes the actual ones step by step ([`next_step`]).

mod archives;
mod change;
mod client_settings;
mod command;
mod compact;
mod counted;
pub mod databases;
mod group;
mod inventory;
mod join_limit;
mod layout;
mod moves;
mod observed;
pub mod placement;
pub mod planner;
mod preference;
mod progress;
pub mod reconcile;
mod recovery;
mod replacement;
mod resharding;
mod row;
mod state;
#[cfg(test)]
mod tests;
mod upgrade;
mod user;
pub mod verdicts;

pub use change::{ControlChange, ControlChanges};
pub use client_settings::ClientSettings;
pub use command::{ControlAnswer, ControlCommand, Refusal, WAS_REMOVED};
pub use compact::ShardSetting;
pub use group::{GroupRecord, GroupRecovery, PlacementStatus};
pub use inventory::{HeldReplica, Inventory};
pub use join_limit::JoinLimit;
pub use layout::{Layout, MigrationPlan, MigrationRecord, Rule, Stage, Target};
pub use moves::{Move, Phase, moves};
pub use observed::{NodeHealth, Observed};
pub use planner::{Change, PlanCache, PlanLimits, plan, preview};
pub use reconcile::{Step, next_step, promote_second_voter};
pub use recovery::{RecoveredGroup, Recovery};
pub use replacement::plan_replacements;
pub use resharding::{Resharder, Resharding, ShardRules};
pub use row::RowKey;
pub use state::{
    Applied, ControlState, MOVE_BYTES_PER_SECOND, NodeRecord, NodeState, Rebalancing, Removal,
};
pub use upgrade::Upgrade;
pub use user::{JoinToken, User};

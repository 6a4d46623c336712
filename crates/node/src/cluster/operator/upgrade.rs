//! Decides on requests to finish or hold an upgrade.

use super::review::{Decision, Refused, Review, json, refusal};
use crate::control::{ControlCommand, Upgrade};
use crate::protocol::admin::AdminStatus;
use crate::protocol::status::UpgradeStatus;
use serde_json::json;

impl Review<'_> {
    pub(super) fn decide_upgrade(&self, is_held: bool) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        let now = self.cx.time();
        let status = UpgradeStatus::of(control, now);
        let Some(upgrade) = control.upgrade else {
            return match status {
                Some(UpgradeStatus { waits_for, .. }) if !waits_for.is_empty() => {
                    Err(refusal(format!(
                        "{} still runs an earlier release: upgrade it first",
                        waits_for.join(", ")
                    )))
                }
                Some(_) => {
                    Err(refusal("the cluster does not know the time yet: try again shortly"))
                }
                None => Ok(Decision::Answer(json(
                    AdminStatus::Done,
                    &json!({"format_level": control.format_level}),
                ))),
            };
        };
        if is_held && upgrade.at <= now {
            return Err(refusal(
                "the upgrade cannot be held any more: nodes already refuse the earlier release",
            ));
        }
        let is_set = if is_held { upgrade.at == Upgrade::HELD } else { upgrade.at <= now };
        if is_set {
            let state = if is_held { AdminStatus::Done } else { AdminStatus::InProgress };
            return Ok(Decision::Answer(json(state, &status)));
        }
        if let Some(old) = control.blocks_upgrade(now).next()
            && !is_held
        {
            return Err(refusal(format!(
                "{} still runs an earlier release: upgrade it first",
                old.profile.name
            )));
        }
        let at = if is_held { Upgrade::HELD } else { now };
        let command = ControlCommand::SetUpgrade {
            expected: Some(upgrade),
            upgrade: Some(Upgrade { at, ..upgrade }),
        };
        Ok(Decision::Propose(command, Vec::new()))
    }
}

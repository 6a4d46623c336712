//! Decides on requests to finish or hold an upgrade.

use super::review::{Decision, Refused, Review, json, refusal};
use flotilla_control::{ControlCommand, Upgrade};
use flotilla_protocol::admin::AdminStatus;
use flotilla_protocol::status::UpgradeStatus;
use serde_json::json;

impl Review<'_> {
    pub(super) fn decide_upgrade(&self, is_held: bool) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        let now = self.cx.time();
        let status = control.upgrade_status(now);
        let Some(upgrade) = control.upgrade else {
            return match status {
                Some(UpgradeStatus { waits_for, .. }) if !waits_for.is_empty() => {
                    Err(upgrade_first(&waits_for))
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
        if !is_held
            && let Some(UpgradeStatus { waits_for, .. }) = &status
            && !waits_for.is_empty()
        {
            return Err(upgrade_first(waits_for));
        }
        let at = if is_held { Upgrade::HELD } else { now };
        let command = ControlCommand::SetUpgrade {
            expected: Some(upgrade),
            upgrade: Some(Upgrade { at, ..upgrade }),
        };
        Ok(Decision::Propose(command, Vec::new()))
    }
}

fn upgrade_first(names: &[String]) -> Refused {
    refusal(match names {
        [name] => format!("{name} still runs an earlier release: upgrade it first"),
        _ => format!("{} still run an earlier release: upgrade them first", names.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Reports;
    use crate::fixtures::{add_nodes, context};
    use flotilla_types::NodeId;

    #[test]
    fn refusal_names_all_nodes_with_the_earlier_release() {
        let mut cx = context();
        add_nodes(&mut cx.control, 2..=3);
        cx.control.format_level = 6;
        let reports = Reports::new(cx.now.instant);
        for (node, line) in [
            (2, "n2 still runs an earlier release: upgrade it first"),
            (3, "n2, n3 still run an earlier release: upgrade them first"),
        ] {
            cx.control.nodes.get_mut(&NodeId(node)).expect("it was added").profile.formats.max = 6;
            let refused = Review::new(&reports, &cx).decide_upgrade(false).err();
            assert_eq!(refused.expect("it is refused").body, line);
        }
    }
}

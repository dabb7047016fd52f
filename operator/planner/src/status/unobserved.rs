//! The status of a cluster whose objects the operator cannot read. The last proofs grow old meanwhile.

use crds::{
    EtcdClusterStatus,
    status::{Phase, condition},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::message::{Reason, capitalize, remedy::PERMIT, truncate_message};

/// The stored status with no condition left true, other than Stalled. `error` is that of the last attempt to read.
pub fn unobserved_status(
    stored: &EtcdClusterStatus,
    error: &str,
    now: Timestamp,
) -> EtcdClusterStatus {
    let mut status = stored.clone();
    status.phase = Some(Phase::Stalled);
    if stored.condition(condition::STALLED).is_none() {
        status.conditions.push(Condition {
            type_: condition::STALLED.to_owned(),
            status: String::new(),
            reason: String::new(),
            message: String::new(),
            observed_generation: None,
            last_transition_time: Time(now),
        });
    }
    let conditions = status.conditions.iter_mut();
    for found in conditions.filter(|found| condition::ALL.contains(&found.type_.as_str())) {
        let (truth, message) = match found.type_.as_str() {
            condition::STALLED => (
                "True",
                format!("{error}. The members keep running. {}", capitalize(PERMIT)),
            ),
            condition::RECONCILING => ("False", "see the condition Stalled".to_owned()),
            // What was proved before a hibernation cannot be proved again.
            condition::BACKUP_HEALTHY if found.reason == Reason::Hibernated => continue,
            _ => (
                "Unknown",
                "the operator cannot read the cluster's objects: see the condition Stalled"
                    .to_owned(),
            ),
        };
        if found.status != truth {
            (found.status, found.last_transition_time) = (truth.to_owned(), Time(now));
        }
        (found.reason, found.message) = (
            Reason::RequestRefused.name().to_owned(),
            truncate_message(message),
        );
    }
    status
}

//! Begins an operation: a sequence of steps of which only one runs at a time, and which `status.operation` shows.

use crds::status::{Operation, OperationType};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{observed::Observed, time::saturating_add};

/// After this time a condition reports an operation as overdue. The operation still continues.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_mins(10);

pub(crate) fn new_operation(
    observed: &Observed,
    r#type: OperationType,
    member: i64,
    partner: Option<i64>,
) -> Operation {
    let prefix = r#type.name().to_lowercase();
    let partner_suffix = partner.map(|partner| format!("-{partner}"));
    // Member numbers are never reused, so the ID is unique within the cluster. A member can be restarted many times, so
    // the ID of a rolling restart includes the time.
    let time_suffix =
        (r#type == OperationType::Roll).then(|| format!("-{}", observed.now.as_second()));
    let suffix = partner_suffix.or(time_suffix);
    Operation {
        id: format!("{prefix}-{member}{}", suffix.unwrap_or_default()),
        r#type,
        member,
        member_name: Some(observed.names.member(member)),
        partner,
        step: String::new(),
        spec_hash: observed.spec_hash.clone(),
        started_at: Time(observed.now),
        attempt: 1,
        deadline: Time(saturating_add(observed.now, OVERDUE_AFTER.unsigned_abs())),
        learner_since: None,
    }
}

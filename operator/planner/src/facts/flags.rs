//! Flags that a member's server refuses, and the part of the spec that they come from.

use super::{Facts, updates::needs_update};
use crate::{
    desired::access::ACCESS_FLAGS,
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::pod::INVALID_FLAGS,
};

/// Reports a member whose server refuses its flags. This blocks no other member.
pub(crate) fn invalid_flags(facts: &Facts<'_>) -> Option<Stall> {
    let mut members = facts.observed.members.iter();
    let (number, refused) = members.find_map(|(number, member)| {
        // A pod from an older spec is about to be updated anyway.
        let pod = member
            .pod
            .as_ref()
            .filter(|pod| !needs_update(facts, &pod.template))?;
        let refused = pod
            .start_refusal
            .as_ref()
            .filter(|refused| refused.reason == INVALID_FLAGS)?;
        Some((*number, refused))
    })?;
    let member = facts.observed.names.member(number);

    // Some flags come from a field of the spec. If the server names such a flag, the message names that field.
    let field = ACCESS_FLAGS
        .iter()
        .find(|(flag, _)| refused.message.contains(flag));
    let (reason, refused_part, part) = match field {
        Some((_, field)) => (Reason::FieldRefused, *field, (*field).to_owned()),
        None => (
            Reason::InvalidExtraArgs,
            "its flags",
            describe_extra_args(facts),
        ),
    };
    let cause = format!(
        "member {member} refuses {refused_part}: {}",
        refused.message
    );
    Some(
        Stall::new(reason, cause, Remedy::Correct(part))
            .note("It then starts again. The other members keep running"),
    )
}

/// Names the part of the spec that has the members' flags, for messages. It lists all extra flags, because a server
/// does not always name the one that it refuses.
pub(crate) fn describe_extra_args(facts: &Facts<'_>) -> String {
    let names: Vec<String> = facts
        .observed
        .spec
        .etcd
        .extra_args
        .iter()
        .map(|flag| format!("--{}", flag.name))
        .collect();
    if names.is_empty() {
        "spec.etcd".to_owned()
    } else {
        format!("{} in spec.etcd.extraArgs", names.join(", "))
    }
}

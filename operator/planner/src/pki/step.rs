//! The steps that change certificates.

use std::borrow::Cow;

use crate::{event::EventType, metadata::ObjectVersion, names::Side};

use super::{CaBundles, Certificate};

/// A step that changes certificates. Each has one effect.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create a CA. The first one signs at once; a later one signs when all members trust it.
    CreateCa {
        /// The CA's side.
        side: Side,
        /// The Secret of the previous CA, if it still exists.
        replaces: Option<ObjectVersion>,
        /// The CAs that stay trusted meanwhile.
        trusted_cas: Vec<Certificate>,
        /// Whether it is the first CA, so that no other one can have been trusted.
        first: bool,
    },
    /// Create the next CA.
    CreateNextCa {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Make the next CA the signing CA.
    SwitchToNextCa {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Stop trusting the previous CAs.
    RemoveOldCas {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Write the ConfigMap with the CA bundles.
    WriteCaBundles {
        /// The existing ConfigMap.
        replaces: Option<ObjectVersion>,
        /// Its desired content.
        trust: CaBundles,
    },
    /// Write a member's certificates. If none is available for a side, that side keeps its current one.
    IssueMemberCertificates {
        /// The member.
        member: i64,
        /// Its existing Secret.
        replaces: Option<ObjectVersion>,
    },
    /// Write the client Secret.
    WriteClientSecret {
        /// The existing Secret.
        replaces: Option<ObjectVersion>,
        /// Whether the next CA signs the client certificate. All members trust it already.
        by_next: bool,
    },
    /// Save a copy of the operator's external client certificate.
    SaveOperatorCertificate {
        /// The existing Secret.
        replaces: Option<ObjectVersion>,
    },
    /// Write the archiver's client certificate.
    CertifyArchiver,
    /// Annotate a pod, so that its kubelet refreshes the mounted files at once.
    AnnounceCertificates {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// The certificates that it should use.
        presented: String,
    },
    /// Record on a pod which certificates it was seen to use, so that it is not queried again.
    RecordLoadedCertificates {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// The certificates that it uses.
        presented: String,
    },
    /// Delete a Secret that is no longer needed: its member is gone, external certificates replace it, or TLS was
    /// switched off.
    DeleteSecret {
        /// Its name.
        name: String,
        /// The Secret.
        secret: ObjectVersion,
    },
    /// Delete the ConfigMap with the CA bundles after TLS was switched off.
    DeleteCaBundles(ObjectVersion),
}

impl Step {
    /// The key for the backoff after a failure: the step's name, plus the member for a renewal, so that other members
    /// are still renewed.
    pub fn key(&self) -> Cow<'static, str> {
        match self {
            Self::IssueMemberCertificates { member, .. } => {
                format!("{} {member}", self.name()).into()
            }
            _ => self.name().into(),
        }
    }

    /// The step's name, for logs, metrics and the operation's record.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateCa { .. } => "FoundAuthority",
            Self::CreateNextCa { .. } => "PrepareAuthority",
            Self::SwitchToNextCa { .. } => "SwitchAuthority",
            Self::RemoveOldCas { .. } => "ForgetAuthority",
            Self::WriteCaBundles { .. } => "PublishTrust",
            Self::IssueMemberCertificates { .. } => "CertifyMember",
            Self::WriteClientSecret { .. } => "EquipClients",
            Self::SaveOperatorCertificate { .. } => "KeepCaller",
            Self::CertifyArchiver => "CertifyArchiver",
            Self::AnnounceCertificates { .. } => "TellCertificates",
            Self::RecordLoadedCertificates { .. } => "NoteCertificates",
            Self::DeleteSecret { .. } => "DiscardSecret",
            Self::DeleteCaBundles(_) => "UnpublishTrust",
        }
    }

    /// The event after this step, if there is one: its type, its reason and its note.
    pub fn event(&self) -> Option<(EventType, &'static str, String)> {
        let ca = |side: &Side| format!("the {} CA", side.name());
        match self {
            Self::CreateCa {
                side, first: false, ..
            } => {
                let note = format!(
                    "{} has no key and is replaced by a new CA: the key was lost, or the cluster used external \
                     certificates",
                    ca(side)
                );
                Some((EventType::Warning, "CAKeyLost", note))
            }
            Self::CreateNextCa { side, .. } => {
                let note = format!("{} is being replaced", ca(side));
                Some((EventType::Normal, "CARotationStarted", note))
            }
            Self::SwitchToNextCa { side, .. } => {
                let note = format!(
                    "{} was switched: all members trust the new CA, which signs from now on",
                    ca(side)
                );
                Some((EventType::Normal, "CASwitched", note))
            }
            _ => None,
        }
    }
}

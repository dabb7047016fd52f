//! The steps that change certificates.

use std::borrow::Cow;

use crate::{
    event::EventType,
    metadata::ObjectVersion,
    names::Side,
    pki::{CaBundles, Certificate},
};

/// A step that changes certificates. Each has one effect.
#[derive(Clone, Debug, PartialEq)]
pub enum CertificateStep {
    /// Create a CA where none can sign. The first one signs at once; a replacement signs when all members trust it.
    CreateCa {
        /// Whether it is the client CA or the peer CA.
        side: Side,
        /// The Secret of the previous CA, if it still exists.
        replaces: Option<ObjectVersion>,
        /// The CAs that stay trusted meanwhile.
        trusted_cas: Vec<Certificate>,
        /// Whether it is the cluster's first CA on this side. Otherwise it replaces a CA whose key is lost.
        first: bool,
    },
    /// Begin a rotation: create the CA that will succeed the signing one.
    CreateNextCa {
        /// Whether it is the client CA or the peer CA.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Make the next CA the signing CA.
    SwitchToNextCa {
        /// Whether it is the client CA or the peer CA.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Stop trusting the previous CAs.
    RemoveOldCas {
        /// Whether it is the client CA or the peer CA.
        side: Side,
        /// The CA's Secret.
        authority: ObjectVersion,
    },
    /// Write this signing bundle into the Secret of the client CA.
    WriteSigningBundle(ObjectVersion, String),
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
        signed_by_next_ca: bool,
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
        /// The hashes of the certificates that the pod should use.
        presented: String,
    },
    /// Record on a pod which certificates it was seen to use, so that it is not queried again.
    RecordLoadedCertificates {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// The hashes of the certificates that the pod uses.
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

impl CertificateStep {
    /// The key under which failures of this step back off: its name, plus the member for a renewal. So one member's
    /// failure does not delay the renewal of the others.
    pub fn key(&self) -> Cow<'static, str> {
        match self {
            Self::IssueMemberCertificates { member, .. } => {
                format!("{} {member}", self.name()).into()
            }
            _ => self.name().into(),
        }
    }

    /// The step's name, for logs, metrics and `status.operation`. Users see these names, so they outlive renamed variants.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateCa { .. } => "FoundAuthority",
            Self::CreateNextCa { .. } => "PrepareAuthority",
            Self::SwitchToNextCa { .. } => "SwitchAuthority",
            Self::RemoveOldCas { .. } => "ForgetAuthority",
            Self::WriteSigningBundle(..) => "WriteSigningBundle",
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
        let describe_ca = |side: &Side| format!("the {} CA", side.name());
        match self {
            Self::CreateCa {
                side, first: false, ..
            } => {
                let note = format!(
                    "{} has no key and is replaced by a new CA: the key was lost, or the cluster used external \
                     certificates",
                    describe_ca(side)
                );
                Some((EventType::Warning, "CAKeyLost", note))
            }
            Self::CreateNextCa { side, .. } => {
                let note = format!("{} is being replaced", describe_ca(side));
                Some((EventType::Normal, "CARotationStarted", note))
            }
            Self::SwitchToNextCa { side, .. } => {
                let note = format!(
                    "{} was switched: all members trust the new CA, which signs from now on",
                    describe_ca(side)
                );
                Some((EventType::Normal, "CASwitched", note))
            }
            _ => None,
        }
    }
}

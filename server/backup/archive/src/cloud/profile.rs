//! A profile in the files of Amazon's command line, `~/.aws/config` and `~/.aws/credentials`.

use std::{collections::BTreeMap, fs, io::ErrorKind};

use object_store::aws::AwsCredential;

use super::{Variables, read_variable};
use crate::error::Error;

/// A nested setting has a dot, such as `s3.addressing_style`.
type Settings = BTreeMap<String, String>;

/// The settings of one profile.
#[derive(Default)]
pub(super) struct Profile {
    pub name: String,
    /// Whether a variable names it. Only then are its credentials used.
    pub is_named: bool,
    settings: Settings,
    /// The section that its setting `services` names.
    services: Option<Settings>,
}

impl Profile {
    /// Reads the profile that the variables name, or else the profile `default` if there is one.
    pub fn read(variables: &Variables) -> Result<Option<Self>, Error> {
        let variable = |name| read_variable(variables, name);
        let name = variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE"));
        let is_named = name.is_some();
        let home = variable("HOME").unwrap_or_default();
        let config = variable("AWS_CONFIG_FILE").unwrap_or(format!("{home}/.aws/config"));
        let credentials =
            variable("AWS_SHARED_CREDENTIALS_FILE").unwrap_or(format!("{home}/.aws/credentials"));

        let mut profile = Self {
            name: name.unwrap_or_else(|| "default".to_owned()),
            is_named,
            ..Self::default()
        };
        let mut is_found = false;
        // The later file wins.
        for (path, is_config) in [(&config, true), (&credentials, false)] {
            let path = path
                .strip_prefix("~/")
                .map_or_else(|| path.clone(), |rest| format!("{home}/{rest}"));
            match fs::read(&path).and_then(|bytes| Ok(units::decode_text(&bytes)?.into_owned())) {
                Ok(text) => is_found |= profile.add_file(&text, is_config),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                // A service often may not enter the home folder.
                Err(_) if !is_named && fs::metadata(&path).is_err() => {}
                Err(error) => return Err(Error::Config(format!("could not read {path}: {error}"))),
            }
        }
        if is_named && !is_found {
            return Err(Error::Config(format!(
                "AWS_PROFILE is {:?}, and neither {config} nor {credentials} has that profile",
                profile.name
            )));
        }
        Ok(is_found.then_some(profile))
    }

    pub fn get(&self, name: &str) -> Option<String> {
        self.settings.get(name).cloned()
    }

    /// The profile's own endpoint for S3.
    pub fn endpoint(&self) -> Result<Option<String>, Error> {
        match (self.get("services"), &self.services) {
            (Some(name), None) => Err(Error::Config(format!(
                "the profile {} needs a section [services {name}] in its config file",
                self.name
            ))),
            (_, services) => {
                let own = services
                    .as_ref()
                    .and_then(|services| services.get("s3.endpoint_url"));
                Ok(own.cloned().or_else(|| self.get("endpoint_url")))
            }
        }
    }

    pub fn key(&self) -> Option<AwsCredential> {
        Some(AwsCredential {
            key_id: self.get("aws_access_key_id")?,
            secret_key: self.get("aws_secret_access_key")?,
            token: self.get("aws_session_token"),
        })
    }

    /// Takes over the settings of this profile. Returns whether the file has it.
    fn add_file(&mut self, text: &str, is_config: bool) -> bool {
        let Some(settings) = read_section(text, is_config.then_some("profile"), &self.name) else {
            return false;
        };
        self.settings.extend(settings);
        if let Some(name) = self.get("services").filter(|_| is_config) {
            self.services = read_section(text, Some("services"), &name);
        }
        true
    }
}

/// The settings below `[KIND NAME]`, or without a kind below `[NAME]`.
fn read_section(text: &str, kind: Option<&str>, wanted: &str) -> Option<Settings> {
    let mut settings = Settings::new();
    let (mut is_found, mut is_inside) = (false, false);
    // A setting without a value, with its indentation. Lines that are indented further belong to it.
    let mut parent: Option<(&str, usize)> = None;
    for line in text.lines() {
        let indentation = line.len() - line.trim_start().len();
        let line = line.trim();
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let section = section.trim();
            let name = match section.split_once(char::is_whitespace) {
                Some((first, name)) if Some(first) == kind => {
                    Some(name.trim().trim_matches(['"', '\'']))
                }
                _ => Some(section)
                    .filter(|_| kind.is_none() || (kind, section) == (Some("profile"), "default")),
            };
            is_inside = name == Some(wanted);
            is_found |= is_inside;
            parent = None;
        } else if is_inside
            && !line.starts_with(['#', ';'])
            && let Some((name, value)) = line.split_once(['=', ':'])
        {
            let (name, value) = (name.trim(), value.trim());
            parent = parent.filter(|(_, outer)| indentation > *outer);
            let name = match parent {
                Some((parent, _)) => format!("{parent}.{name}"),
                None if value.is_empty() => {
                    parent = Some((name, indentation));
                    continue;
                }
                None => name.to_owned(),
            };
            settings.insert(name.to_ascii_lowercase(), value.to_owned());
        }
    }
    is_found.then_some(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_profile_is_read() {
        let config = "[default]\r\nregion=a\r\n[work]\nregion = ignored\n[sso-session work]\nregion = ignored\n\
                      [ profile \"work\" ] ; mine\n# region = comment\ns3 =\n  addressing_style = virtual\n  region = nested\n\
                      Region = eu-west-1\ncredential_process = get --key=a=b\n[profile other]\nregion = c\n";
        let read = |name: &str, text: &str, is_config| {
            let mut profile = Profile {
                name: name.to_owned(),
                ..Profile::default()
            };
            profile.add_file(text, is_config).then_some(profile)
        };

        let work = read("work", config, true).unwrap();
        assert_eq!(work.get("region").unwrap(), "eu-west-1");
        assert_eq!(work.get("s3.addressing_style").unwrap(), "virtual");
        assert_eq!(work.get("credential_process").unwrap(), "get --key=a=b");
        let default = read("default", config, true).unwrap();
        assert_eq!(default.get("region").unwrap(), "a");
        assert!(read("missing", config, true).is_none());

        // In the file of credentials, a section has only the name.
        let work = read("work", "[work]\n  aws_access_key_id = k\n", false).unwrap();
        assert_eq!(work.get("aws_access_key_id").unwrap(), "k");
        assert!(read("work", "[profile work]\n", false).is_none());
    }
}

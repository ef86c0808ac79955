//! The hardware profiles of a node's ports.

use std::path::Path;

use hw_profiles::{Profile, ProfileError};

use crate::addresses::link_key;
use crate::error::Problem;
use crate::schema::NodeSection;

#[derive(Debug, Clone)]
pub struct Profiles {
    pub lan: Profile,
    /// The profiles of the links, in link order.
    pub links: Vec<Profile>,
    /// The profiles of the further networks, in file order.
    pub networks: Vec<Profile>,
}

impl Profiles {
    /// Loads the profiles that `section` refers to. Override files are relative to `base`.
    ///
    /// # Errors
    /// Fails if a profile name is unknown, or an override file is unreadable or invalid.
    pub fn load(section: &NodeSection, base: &Path) -> Result<Self, Vec<Problem>> {
        let mut lan = load("node", &section.profile, section.profile_file.as_deref(), base)?;
        if section.address.is_some() && section.profile_file.is_none() {
            // Every mbuf is resident from the start. The node computes how much memory EAL needs.
            (lan.mempool.mbufs, lan.eal.memory_mib) = (3 * crate::Host::GATE_FRAMES, 0);
        }

        let of_port = |key: String, name: Option<&str>, file: Option<&str>| match (name, file) {
            (None, None) => Ok(lan.clone()),
            _ => load(&key, name.unwrap_or(&section.profile), file, base),
        };

        let mut links = Vec::new();
        for (index, link) in section.link.0.iter().enumerate() {
            let key = link_key(index, section.link.0.len());
            links.push(of_port(key, link.profile.as_deref(), link.profile_file.as_deref())?);
        }

        let mut networks = Vec::new();
        for (index, network) in section.network.iter().enumerate() {
            let key = format!("node.network[{index}]");
            networks.push(of_port(
                key,
                network.profile.as_deref(),
                network.profile_file.as_deref(),
            )?);
        }
        Ok(Self { lan, links, networks })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Profile> {
        [&self.lan].into_iter().chain(&self.links).chain(&self.networks)
    }
}

fn load(
    section: &str,
    name: &str,
    file: Option<&str>,
    base: &Path,
) -> Result<Profile, Vec<Problem>> {
    let path = file.map(|file| base.join(file));
    hw_profiles::load(name, path.as_deref()).map_err(|error| {
        let (key, hint) = match (file, &error) {
            (Some(_), ProfileError::UnknownName { .. }) | (None, _) => {
                ("profile", "`holdfast profiles` lists the available profiles".to_owned())
            }
            _ => (
                "profile_file",
                format!("`holdfast profiles {name}` shows the keys that can be overridden"),
            ),
        };
        let problem = |message: String| Problem::new(&format!("{section}.{key}"), message, &*hint);
        match error {
            ProfileError::Invalid(error) => error.problems.into_iter().map(problem).collect(),
            error => vec![problem(error.to_string())],
        }
    })
}

//! The settings of topics and groups: their valid values, and their meaning here.

pub mod cleanup_rules;
pub mod group_settings;
pub mod setting_changes;
pub mod setting_codes;
pub mod setting_values;
pub mod settings;
pub mod shown_settings;
pub mod tiering;

//! Tags, tokens, host names, scripts and seeds.

use super::{check, http, own_tags, start_agent, wait_for_log, write_file};
use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::{cli, wait_for};

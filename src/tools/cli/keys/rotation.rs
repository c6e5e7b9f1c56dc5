//! `keys -rotate`: replaces the cluster's encryption keys while the cluster keeps running.
//!
//! Invariant: no step starts while a member is known to be absent, or before the previous step has
//! been verified on all members.

use super::{
    OperationMessages, execute_operation, execute_operation_quietly, find_truncated_lists,
    generate_key, names_that_may_return, names_with_status, primary_key_count,
    unknown_persistence_count,
};
use crate::api::Members;
use crate::client::RpcClient;
use crate::model::{KeyOperation, KeyReport, MemberStatus};
use crate::tools::cli::commands::KeysArgs;
use crate::tools::cli::error::{AbsentMembers, CommandError};
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{print_error, print_line};
use crate::tools::cli::{CliError, Result, fail};

/// Replaces all encryption keys with a newly generated one.
///
/// The new key is installed everywhere, then made the primary key, and only then are the old keys
/// removed. Each step is verified before the next one starts, so all members can still communicate
/// if any step fails.
pub(super) fn rotate_keys(client: &RpcClient, arguments: &KeysArgs) -> Result {
    let progress = OperationMessages::new(&KeyOperation::List).progress;
    print_line(&format!("==> {progress}"));
    let mut report = match list_all_keys(client) {
        Err(CliError::Failed(cause)) => {
            return fail(CommandError::RotationNotStarted {
                cause: Box::new(cause),
            });
        }
        result => result?,
    };
    let new_key = generate_key();
    print_line(&format!("==> The new key is {new_key}"));

    let mut operations = vec![
        KeyOperation::Install(new_key.clone()),
        KeyOperation::Use(new_key.clone()),
    ];
    for (old_key, _) in report.keys.take().unwrap_or_default() {
        operations.push(KeyOperation::Remove(old_key));
    }
    let mut members = Members::default();
    for operation in operations {
        let must_be_primary = !matches!(operation, KeyOperation::Install(_));
        let step_result =
            run_rotation_step(client, &operation, &new_key, must_be_primary, arguments);
        (report, members) = match step_result {
            Err(CliError::Failed(cause)) => {
                return fail(CommandError::RotationStopped {
                    cause: Box::new(cause),
                    key: new_key,
                    is_in_use: must_be_primary,
                });
            }
            step_result => step_result?,
        };
    }

    print_line("==> All members now use only the new key. Set it as encrypt_key on new members");
    let names = summarize_names(report.unpersisted_nodes.iter().map(String::as_str));
    if !names.is_empty() {
        print_line(&format!(
            "Update encrypt_key on {names}; otherwise they cannot rejoin after a restart"
        ));
    }
    let unknown_count = unknown_persistence_count(&report);
    if unknown_count > 0 {
        print_line(&format!(
            "{unknown_count} other members do not report whether they have a keyring file; update encrypt_key on those that have none"
        ));
    }
    warn_about_left_members(&members);
    Ok(())
}

/// Runs and verifies one step of a rotation. Returns the keys and the members after the step.
fn run_rotation_step(
    client: &RpcClient,
    operation: &KeyOperation,
    new_key: &str,
    must_be_primary: bool,
    arguments: &KeysArgs,
) -> Result<(KeyReport, Members)> {
    execute_operation(client, operation)?;
    let report = verify_key_on_all_members(client, new_key, must_be_primary)?;
    // No query waits for a member that has departed since the previous one.
    let members = client.members().wait()?;
    if let Some(absent) = find_absent_members(&members, arguments) {
        return fail(CommandError::MembersDepartedDuringRotation(absent));
    }
    Ok((report, members))
}

/// Warns about the members that have missed a rotation because of `-allow-left`.
fn warn_about_left_members(members: &Members) {
    let names = names_that_may_return(members);
    if !names.is_empty() {
        print_error(&format!(
            "Warning: these members have left and need the new key as their encrypt_key to rejoin: {}",
            summarize_names(names.into_iter())
        ));
        print_error("If such a member has a keyring_file, also delete that file");
    }
}

/// Verifies that all members, including any that joined in the meantime, have `key` installed or,
/// with `must_be_primary`, use it as their primary key.
fn verify_key_on_all_members(
    client: &RpcClient,
    key: &str,
    must_be_primary: bool,
) -> Result<KeyReport> {
    let report = list_all_keys(client)?;
    // Serf agents do not report primary keys. With such an agent, only the key's installation can
    // be verified.
    let (confirmed_count, verb) = if must_be_primary && !report.primary_keys.is_empty() {
        (primary_key_count(&report, key), "use")
    } else {
        let mut keys = report.keys.iter().flatten();
        let installation = keys.find(|(installed_key, _)| installed_key == key);
        (
            installation.map_or(0, |(_, confirmed_count)| *confirmed_count),
            "have",
        )
    };
    if confirmed_count < report.node_count {
        return fail(CommandError::RotationIncomplete {
            confirmed_count,
            node_count: report.node_count,
            verb,
        });
    }
    Ok(report)
}

/// Returns the members that a rotation would lock out, if there are any.
pub(super) fn find_absent_members(
    members: &Members,
    arguments: &KeysArgs,
) -> Option<AbsentMembers> {
    let failed_names = names_with_status(members, &[MemberStatus::Failed]).into_iter();
    let mut left_names = Vec::new();
    if !arguments.allow_left {
        left_names = names_that_may_return(members);
    }
    let absent = AbsentMembers {
        failed: failed_names.map(str::to_owned).collect(),
        left: left_names.into_iter().map(str::to_owned).collect(),
        rpc_addr: arguments.rpc.rpc_addr.clone(),
    };
    (absent.failed.len() + absent.left.len() > 0).then_some(absent)
}

/// Lists the keys for a rotation, which can neither verify nor remove a key that it does not see.
fn list_all_keys(client: &RpcClient) -> Result<KeyReport> {
    let report = execute_operation_quietly(client, &KeyOperation::List)?;
    if let Some(truncation) = find_truncated_lists(&report) {
        return fail(CommandError::RotationWithTruncatedLists(truncation));
    }
    Ok(report)
}

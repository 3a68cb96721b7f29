"""Selects the tests of the last release. A pattern matches the start of a test id, and `*` matches anything."""

from typing import NamedTuple


class Part(NamedTuple):
    tests: tuple[str, ...]
    """Each pattern begins with a path, and must match a test."""
    left_out: tuple[str, ...]
    imports_old_source: bool = False


def _below(directory: str, *patterns: str) -> tuple[str, ...]:
    return tuple(f"tests/{directory}/{pattern}" for pattern in patterns)


PARTS = {
    "library": Part(
        tests=(
            "tests/unit/testing",
            "tests/e2e/clients/test_manual_examples.py",
            "tests/e2e/clients/test_contract.py::test_case[no_fault-",
            "tests/e2e/services/test_web_app.py::test_program_of_the_readme",
        ),
        left_out=(
            "tests/e2e/clients/test_contract.py::*released_agent",  # It needs the release before the last.
            # It races with a follower's lag, on the release's own code too. Today's version waits for the key.
            "tests/e2e/clients/test_contract.py::*caches_follow_or_report_their_age",
            *_below(
                "unit/testing",
                # These test internals.
                "virtual_time",
                "test_links.py",
                # These mostly wait for TTLs and elections.
                "test_cluster.py::test_groups_can_be_added",
                "test_cluster.py::test_partition",
                "test_ephemeral.py::test_service_lives_as_long_as_its_process",
                "test_lock_commands.py::test_election_fails_over",
                "test_recipes.py::test_shards_are_rebalanced",
                "test_recipes.py::test_training_job",
            ),
        ),
    ),
    "cli": Part(
        tests=("tests/unit/cli",),
        left_out=_below(
            "unit/cli",
            "dev/test_demo.py",  # No program depends on the demo.
            # These test internals.
            "locks/test_guard.py",
            "test_commands.py::test_command_imports_no_other_command",
            "test_commands.py::test_help_loads_neither_zeromq_nor_rich",
            "watching/test_handler.py",
            # It opens a new server's state file with the release's code, which can't read a higher feature level.
            "host/test_sql.py::test_copy_in_a_read_only_directory",
            # These load a new agent.toml with the release's code, without the rollback step for `http.literal_deletions`.
            "consul/test_import_consul.py::test_ca_directory_becomes_a_file",
            "consul/test_import_consul.py::test_consul_config_directory_becomes_valid_server_and_agent_files",
            "consul/test_import_consul.py::test_host_without_a_detectable_address_gets_advice",
            # These patch the library in the test's process, while the command runs in another.
            "backups/test_backup.py::test_save_keeps_a_backup_that_took_its_name_meanwhile",
            "sync/test_transfer.py::test_interrupted_move_resumes_and_is_reversed",
            "sync/test_transfer.py::test_keys_created_during_a_move_stay",
            "sync/test_transfer.py::test_move_loses_no_write_and_revives_no_key",
            "sync/test_transfer.py::test_source_stays_if_its_identical_destination_changes",
            "sync/test_transfer.py::test_unknown_outcome_advises_a_preview",
            "test_explanations.py::test_errors_of_an_outage_point_to_members",
            "test_explanations.py::test_failed_explanation_is_left_out",
            "test_several_requests.py::test_deletion_succeeds_if_the_read_for_its_message_times_out",
            # These mostly wait for TTLs and a terminal's job control.
            "locks/test_like_flock.py",
            "locks/test_lock.py::test_command_is_terminated_before_the_ttl_expires",
            "locks/test_lock.py::test_command_that_ignores_sigterm_is_killed",
            "locks/test_lock.py::test_destroyed_session_terminates_the_command",
            "locks/test_lock.py::test_lock_is_held_until_all_descendants_have_exited",
            "locks/test_lock.py::test_suspended_holder_kills_its_command_when_resumed",
            "locks/test_lock.py::test_unkillable_command_keeps_the_lock_until_its_ttl",
        ),
        imports_old_source=True,
    ),
}

"""Settings of the whole cluster, by name."""

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.command import Done
from coordd.messages.refusals import Invalid, Refused
from coordd.state.rows import Rows, to_json
from coordd.state.schema import AdmissionRow, SettingRow

_AUTOPILOT = "autopilot"
_LARGEST = (1 << 31) - 1
_read = msgspec.json.Decoder(Autopilot).decode


def set_autopilot(rows: Rows, command: SetAutopilot) -> Done:
    settings = command.settings
    numbers = (settings.last_contact_ms, settings.max_trailing_logs, settings.min_quorum, settings.stabilization_ms)
    if not all(0 <= number <= _LARGEST for number in numbers):
        raise Refused(Invalid.AUTOPILOT_RANGE, _LARGEST)
    old = rows.settings.get(_AUTOPILOT)
    if command.cas is not None and command.cas != (old.modify_index if old is not None else 0):
        return Done(rows.index, ok=False)
    created = old.create_index if old is not None else rows.index
    rows.settings.put(SettingRow(_AUTOPILOT, to_json(settings), created, rows.index))
    if command.admit is not None:
        rows.admission.put(AdmissionRow(_AUTOPILOT, int(command.admit)))
    rows.touch("settings")
    return Done(rows.index)


def autopilot(rows: Rows, query: GetAutopilot, authorizer: Authorizer, accessor: str) -> AutopilotInfo:
    row = rows.settings.get(_AUTOPILOT) if rows.settings.count else None
    if row is None:
        return AutopilotInfo(Autopilot())
    admission = rows.admission.get(_AUTOPILOT) if rows.admission.count else None
    admit = admission is not None and bool(admission.allowed)
    return AutopilotInfo(_read(row.value), row.create_index, row.modify_index, admit)

# Prints the units, except those that another installation, such as one in /opt, overrides.
own_units() {
  for unit in coordd-backup-copy.timer coordd-backup-copy.service \
    coordd-backup.timer coordd-backup.service coordd-backup-log.service coordd-agent.service coordd.service; do
    override=/etc/systemd/system/${unit%.*}.service
    if [ ! -f "$override" ] || grep -Eq '^ExecStart=/usr/(bin|lib/coordd)/' "$override"; then
      echo "$unit"
    fi
  done
}

# Becomes the systemd of a machine from ssh_hosts.py, in that machine's namespaces. Only the units
# for logins exist, and the host's files, devices and kernel settings are read-only or hidden.
set -e
test $$ = 1
mkdir -p /run/units /run/dev/pts /run/dev/shm /run/systemd/logind.conf.d
(cd /lib/systemd/system && cp -r dbus.service dbus.socket user.slice user@.service \
    user-runtime-dir@.service systemd-logind.service polkit.service /run/units)
cd /run/units
printf '[Unit]\n' | tee sysinit.target > basic.target
printf '[Unit]\nWants=dbus.service systemd-logind.service ssh.service\n' > default.target
printf '[Unit]\nAfter=systemd-logind.service\n[Service]\nExecStart=%s\n' \
    '/usr/sbin/sshd -D -o UsePAM=yes -f /run/sshd_config' > ssh.service
printf '[Login]\nKillUserProcesses=yes\nUserStopDelaySec=0\nNAutoVTs=0\nReserveVT=0\n' \
    > /run/systemd/logind.conf.d/test.conf
cd /
mount --bind /run/units /lib/systemd/system
for path in /etc/systemd/system /etc/systemd/user /lib/systemd/system-generators /etc/pam.d \
    /var/log /var/tmp; do
    mount -t tmpfs -o mode=755 none $path
done
printf '%s\n' 'auth required pam_permit.so' 'account required pam_permit.so' \
    'session optional pam_systemd.so' | tee /etc/pam.d/sshd > /etc/pam.d/systemd-user

# /home is the only directory that survives a reboot.
mkdir -p /home/.system/state /home/.system/rules
mount --bind /home/.system/state /var/lib/systemd
mount --bind /home/.system/rules /etc/polkit-1/rules.d
hostname | tee /run/hostname | md5sum | cut -c-32 > /run/machine-id
mount --bind /run/machine-id /etc/machine-id
mount --bind /run/hostname /etc/hostname

cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /run/dev
touch /run/dev/console
ln -s pts/ptmx /run/dev/ptmx
mount --bind /run/dev /dev
mount -t devpts -o newinstance,ptmxmode=666 none /dev/pts
mount -t tmpfs none /dev/shm
mount --bind -o ro /proc/sys /proc/sys
mount -o remount,bind,ro /sys
mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,bind,ro /
echo ready
exec setpriv --bounding-set=-sys_boot,-sys_module,-sys_time,-sys_rawio \
    env -i container=test /lib/systemd/systemd

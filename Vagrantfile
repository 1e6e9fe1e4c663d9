# Five real machines: three managers, two workers, from Ubuntu's stock box for VirtualBox on x86-64.
#   vagrant up && vagrant ssh m1 -c 'sudo swarmlet node ls'
# scripts/install sets up each machine. m1 creates the cluster. The others ask m1 for a join token when
# they start, and join. The token is not stored.

HOSTS = {
  "m1" => "manager", "m2" => "manager", "m3" => "manager", "w1" => "worker", "w2" => "worker"
}.freeze
NETWORK = "192.168.56".freeze # VirtualBox allows host-only networks here without further settings
FIRST = "#{NETWORK}.11".freeze

OUTSIDE = "docker -H unix:///run/swarmlet/swarmlet.sock info -f '{{.Swarm.LocalNodeState}}' | grep -qx inactive".freeze

Vagrant.configure("2") do |config|
  # Vagrant's public registry ends with 2026, so the box comes from Ubuntu's own server. 22.04 is the last
  # release that has one. Ubuntu replaces the file with each update, so no checksum can be given here.
  config.vm.box = "ubuntu-22.04-cloud-image"
  config.vm.box_url =
    "https://cloud-images.ubuntu.com/releases/22.04/release/ubuntu-22.04-server-cloudimg-amd64-vagrant.box"
  config.vm.synced_folder ".", "/vagrant", disabled: true
  # The files are copied, since each machine makes its own .venv among them.
  config.vm.synced_folder ".", "/opt/swarmlet", type: "rsync", rsync__exclude: [".venv/", ".vagrant/"]

  config.vm.provider "virtualbox" do |machine|
    machine.memory = 1024
    machine.cpus = 1
  end

  HOSTS.each_with_index do |(name, role), index|
    config.vm.define name, primary: index.zero? do |host|
      address = "#{NETWORK}.#{11 + index}"
      host.vm.hostname = name
      host.vm.network "private_network", ip: address
      host.vm.provision "shell", inline: "/opt/swarmlet/scripts/install --unit"

      host.trigger.after :up do |trigger|
        trigger.info = "#{name}: #{address == FIRST ? 'creating the cluster' : "joining as a #{role}"}"
        trigger.ruby do |env, machine|
          if machine.communicate.test(OUTSIDE, sudo: true)
            if address == FIRST
              machine.communicate.sudo("swarmlet init --advertise-addr #{address}")
            else
              token = +""
              manager = env.machine(:m1, machine.provider_name)
              manager.communicate.sudo("swarmlet join-token -q #{role}") { |kind, text| token << text if kind == :stdout }
              machine.communicate.sudo("swarmlet join --advertise-addr #{address} --token #{token.strip} #{FIRST}:2377")
            end
          end
        end
      end
    end
  end
end

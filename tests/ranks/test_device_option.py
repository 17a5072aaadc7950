"""The uses of a script's ``devices`` that forbid its override."""

import pytest

from greedw_cli.scripts.rank_process.distributed.configurations import Configuration
from greedw_cli.scripts.rank_process.distributed.device_option import other_use
from greedw_cli.scripts.rank_process.launching.process_count import other_use_of_count
from greedw_cli.scripts.rank_start.source_tree import SourceTree


def use_in(source, counts=(1, 2), module="", yaml="", arguments=(), path="c.yaml"):
    line = source[: source.rindex("Fabric")].count("\n") + 1
    trees = [SourceTree("a.py", source), SourceTree("b.py", module)]
    return other_use(trees, line, ["devices"], counts, Configuration({path: yaml}, arguments))


@pytest.mark.parametrize(
    "source",
    [
        "Fabric(devices=1)",
        "Fabric(devices=n)\nif n > 1: print('several')",
        "Fabric(devices=n)\ntotal = 8 * n\nlog.info_rank0(f'batch {total}')",
        "many = n > 1\nFabric(devices=n, strategy='ddp' if many else 'auto')",
        "if n > 1: s = DDPStrategy(static_graph=True); print(s)\nFabric(devices=n, strategy=s)",
        "if n > torch.cuda.device_count(): raise ValueError(n)\nFabric(devices=n)",
        "Fabric(devices=n)\nDataLoader(data, num_workers=4 * n)",
        "Fabric(devices=n)\nfit(cuda=bool(n), half=0 < n, name='run-%d' % n)",
        "os.environ['CUDA_VISIBLE_DEVICES'] = ','.join(map(str, n))\nFabric(devices=n)",
        "Fabric(devices=ids)\nmodel.to(torch.device('cuda', ids[0]))",
        "Fabric(devices=2 if many else 1, strategy='ddp' if many else 'auto')",
        "n = int(sys.argv[1]) if sys.argv[1:] else 1\nFabric(devices=n)\nfit(sys.argv[2])",
        "Fabric(devices=args.gpus)\nfit(args, args.rate * 2)",
        "n = int(sys.argv[1])\nFabric(devices=n)\nprint(n * 8)\ndef f(n): return n + 1",
        "Fabric(devices=n, strategy='ddp' if n > 1 else 'auto')",
        "if n > 1: strategy = DDPStrategy()\nFabric(devices=n, strategy=strategy)",
        "Fabric(devices=max(n, 1), accelerator='gpu' if n > 0 else 'cpu')",
        "Fabric(devices=1 if cuda else 'auto')\nload(pin_memory=cuda)",
        "def main(count): Fabric(devices=count)\nmain(args.gpus)",
        "def parse(devices): return devices\nn = parse(args.gpus)\nFabric(devices=n)",
        "options = {'devices': n}\nFabric(**options)",
    ],
)
def test_value_that_only_selects_the_devices_can_be_overridden(source):
    assert use_in(source) == ""


@pytest.mark.parametrize(
    "source",
    [
        "Fabric(devices=n)\nif n > 1: initialize()",
        "Fabric(devices=args.gpus)\nsteps = 64 // len(args.gpus)",
        "Fabric(devices=n,\n strategy='fsdp' if n > 1 else 'auto')",
        "Fabric(devices=n,\n sync_batchnorm=n > 1)",
        "Fabric(devices=n)\nprint(fit(n))",
        "Fabric(devices=n)\nif n > 1: print(initialize())",
        "Fabric(devices=n)\nif 1 < n: raise NotImplementedError",
        "Fabric(devices=n)\ntotal = 8 * n\nprint(total)\nfit(total)",
        "Fabric(devices=n)\nif n > 1: s = DDPStrategy(ddp_comm_hook=half)",
        "CLI(Fabric)\nparser.link_arguments('trainer.devices', 'data.parts')",
        "Fabric(devices=n)\nrate = math.log(n)",
        "Fabric(devices=n).launch(main, devices=n)\ndef main(f, devices): fit(64 // devices)",
        "def count(): return args.gpus\nrate = args.gpus / 8\nFabric(devices=count())",
        "Fabric(devices=int(os.getenv('GPUS')))\nrate = int(os.environ['GPUS']) / 8",
        "Fabric(devices=2 if args.many else 1)\nif args.many: initialize()",
        "n = 1\nif args.many: n = 2; rate = 0.2\nFabric(devices=n)",
        "fabric = Fabric(devices=n)\nfabric.launch(main, n)",
        "def main(count): Fabric(devices=count)\nmain(args.gpus, 0.1 * args.gpus)",
        "instantiate(Fabric, config)\nrate = 0.1 * config['devices']",
        "Fabric(**dict(devices=n))\nrate = 0.1 * n",
        "ids = [int(i) for i in args.gpus.split()]\nrate = len(ids) / 8\nFabric(devices=ids)",
        "n = parse(args.gpus)\nrate = args.gpus / 8\nFabric(devices=n)",
        "\nif many: Fabric(devices=2, strategy='fsdp')\nelse: Fabric(devices=1)",
    ],
)
def test_other_use_is_found(source):
    assert use_in(source) == "a.py:2"


def test_use_in_another_module_is_found():
    module = "class Data:\n def __init__(self, parts): self.size = 64 // parts"
    assert use_in("Fabric(devices=n)\nData(n)", module=module) == "b.py:2"


def test_branch_for_several_devices_permits_another_number_of_them():
    assert use_in("Fabric(devices=n)\nif n > 1: initialize()", counts=(4, 2)) == ""


@pytest.mark.parametrize(
    ("yaml", "place"),
    [
        ("trainer: {devices: 1}\nbatch: ${eval:'64 // ${trainer.devices}'}", "c.yaml:2"),
        ("devices: 1\nparts: ${.devices}", "c.yaml:2"),
        ("devices: ${count}\nrate: ${mul:${base},${count}}", "c.yaml:2"),
        ("devices: ${oc.env:N,1}\nrate: ${mul:0.1,${oc.env:N}}", "c.yaml:2"),
        ("data:\n devices: ${trainer.devices}", "c.yaml:2"),
        ("devices: &n 1\nparts: *n", "c.yaml:2"),
        ("devices: ${gpus}", "a.py:2"),
        ("devices: ${count}\ntrainer:\n devices: ${devices}", ""),
        ("out: ${now:%H}/${trainer.devices}\nlogger:\n count: ${trainer.devices}", ""),
        ("devices: 1\nepochs: 1\n# parts: ${devices}\nloop: &a [*a]", ""),
        ("{% invalid", ""),
    ],
)
def test_references_in_a_configuration_are_followed(yaml, place):
    assert use_in("Fabric(**cfg.trainer)\nfit(64 // cfg.gpus)", yaml=yaml) == place
    assert use_in("Fabric(devices=1)", yaml=yaml) == ""


def test_arguments_add_and_replace_references():
    source = "Fabric(**cfg.trainer)"
    group = {"yaml": "devices: ${trainer.devices}", "path": "data/a.yaml"}
    assert use_in(source, arguments=["+n=${devices}"]) == "the argument +n=${devices}"
    assert use_in(source, **group) == "data/a.yaml:1"
    assert use_in(source, arguments=["data.devices=2"], **group) == ""


@pytest.mark.parametrize(
    "command",
    [
        "['torchrun', '--nproc_per_node', str(args.n), file]",
        "['torchrun', '--nproc_per_node', f'{args.n}', file]",
        "f'torchrun --nproc-per-node={args.n} {file}'",
        "program + ' --num_processes ' + str(args.n) + file",
        "'%s --nproc_per_node %d' % (program, args.n)",
        "'{} --nproc_per_node {} {}'.format(program, args.n, file)",
        "'torchrun --nproc_per_node {count}'.format(count=args.n)",
    ],
)
@pytest.mark.parametrize(
    ("use", "place"),
    [("print(f'{args.n} GPUs')", ""), ("words += [f'--batch={64 // args.n}']", "a.py:2")],
)
def test_launcher_has_the_same_rule(command, use, place):
    tree = SourceTree("a.py", f"words = {command}\n{use}\nif args.n > 1: run(words, file)")
    assert other_use_of_count([tree], (4, 2)) == place

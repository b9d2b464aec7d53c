"""Keys with their expected hashes and partitions, which every writer must reproduce."""

VECTORS = [  # (key, hash, partition out of 16); docs/reference/formats.md lists the same values
    ("", 1_025_426_827_051_516_353, 1),
    ("1", 484_254_776_263_135_182, 14),
    ("order-7", 1_006_782_665_958_802_211, 3),
    ("Ångström", 415_757_005_686_951_278, 14),
    ("订单-42", 797_108_024_194_118_728, 8),
    ("🛒", 2_570_834_345_703_022, 14),
]

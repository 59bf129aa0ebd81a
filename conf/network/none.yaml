# The workers talk to each other as fast as this machine lets them, and times are measured.
{}

#!/bin/sh
# A step that prepares Kafka in its images. FlyQ needs none, but start scripts append commands to it and run it.
